# $1 is 0 for a removal and 1 for an upgrade.
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl --no-reload disable --now rushkv-standby.service rushkv-backup.service rushkv.service >/dev/null 2>&1 || :
fi
