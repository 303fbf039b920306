"""Boots a machine whose address appears a minute late, as with a VPN or slow DHCP."""

import time

from harness import SLACK, package, poll
from harness.machine import Machine
from harness.root import root_copy

UNIT = "rushkv.service"
# The machine has a network of its own.
ADDRESS = "192.0.2.1"


def test_the_service_starts_once_its_address_is_there(as_root):
    with root_copy() as root:
        with Machine(root) as machine:
            machine.copy_in(package("deb"), "/root/rushkv.deb")
            machine.run(["dpkg", "-i", "/root/rushkv.deb"], timeout=120)
            machine.put("/etc/rushkv/conf.d/addr.toml", f'addr = "{ADDRESS}:8080"\nsecurity.insecure = true\n')
            machine.run(["systemctl", "enable", UNIT])

        with Machine(root) as machine:
            time.sleep(60)
            assert "this host has no such address" in machine.journal(UNIT)
            machine.run(["ip", "address", "add", f"{ADDRESS}/32", "dev", "lo"])
            poll(
                "the service is active",
                lambda: machine.show(UNIT, "ActiveState")["ActiveState"] == "active",
                30 * SLACK,
            )
            machine.run(["rushkvctl", "cluster", "init", "--timeout=1m"])
            machine.run(["rushkv-cli", "put", "key", "value"])
