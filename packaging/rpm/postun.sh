# $1 is 0 for a removal and 1 for an upgrade. An upgrade restarts a running node.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload >/dev/null 2>&1 || :
    if [ "$1" -ge 1 ]; then
        # Before the restart, drain the node, so that other nodes take over leadership. End the drain before the
        # restart, too: if the new release does not start, the node must not stay drained, because drained nodes are
        # never replaced. A node that an operator has drained stays drained.
        socket=/run/rushkv/rushkv.sock
        if [ -S "$socket" ]; then
            drained=$(rushkvctl --server "unix:$socket" -o json node drain 2>/dev/null | grep '"changed":true') || :
            if [ -n "$drained" ] && ! rushkvctl --server "unix:$socket" node undrain >/dev/null; then
                echo "rushkv: this node leads no partitions until you run: rushkvctl node undrain"
            fi
        fi
        systemctl try-restart rushkv.service rushkv-backup.service rushkv-standby.service >/dev/null 2>&1 || :
    fi
fi
if [ "$1" -eq 0 ] && [ -d /var/lib/rushkv ]; then
    echo "rushkv: data was kept in /var/lib/rushkv; delete it with: rm -r /var/lib/rushkv"
fi
if [ "$1" -eq 0 ] && [ -e /etc/rushkv/cluster.secret ]; then
    echo "rushkv: /etc/rushkv/cluster.secret was kept; whoever has it controls the cluster"
fi
