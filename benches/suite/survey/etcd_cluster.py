"""etcd's side of each row."""

import base64
import concurrent.futures
import json
import pathlib

from harness import run

from .. import clusters
from .cluster import Cluster, Unsupported, count_lines, request
from .settings import COMMAND_SECONDS_MAX, NODES, Records

# All other settings are the defaults. A periodic compaction would run during some samples, and not during others.
VARIABLES = [f"ETCD_QUOTA_BACKEND_BYTES={64 << 30}"]
# `etcdutl snapshot restore` needs the same values for these flags as the member.
MEMBER_FLAGS = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"]


class EtcdCluster(Cluster):
    library, http_client = "etcd", "etcd-http"

    def __init__(self, generator: pathlib.Path) -> None:
        super().__init__(generator, *clusters.etcd_commands(NODES, VARIABLES))

    def sibling(self) -> Cluster:
        return EtcdCluster(self.generator)

    def try_put(self, address: str) -> bool:
        body = json.dumps({"key": encoded("probe"), "value": encoded("1")})
        return request(address, "POST", "/v3/kv/put", body)[0] == 200

    def try_get(self, address: str, key: str) -> bool:
        status, body = request(address, "POST", "/v3/kv/range", json.dumps({"key": encoded(key)}))
        return status == 200 and "kvs" in json.loads(body)

    def get(self, key: str) -> tuple[float, str]:
        seconds, output = self.etcdctl("get", "--print-value-only", key)
        return seconds, output.read_text().strip()

    def put(self, key: str, value: str) -> float:
        return self.etcdctl("put", key, value)[0]

    def count(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.etcdctl("get", "--prefix", prefix, "--count-only", "-w", "fields")
        return seconds, int(output.read_text().partition('"Count" :')[2])

    def list_keys(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.etcdctl("get", "--prefix", prefix, "--keys-only")
        return seconds, count_lines(output, prefix)

    def delete(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.etcdctl("del", "--prefix", prefix)
        return seconds, int(output.read_text())

    def export(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.etcdctl("get", "--prefix", prefix, "-w", "json")
        return seconds, output.read_bytes().count(b'"key":')

    def import_records(self, records: Records) -> float:
        # etcd has no tool for this. The generator has no file to check and parse, which favours etcd.
        return self.timed(self.generator_command("load", records))[0]

    def back_up(self, target: pathlib.Path) -> tuple[float, int]:
        seconds, _ = self.timed([program("ETCDCTL"), "--endpoints", self.addresses[0], "snapshot", "save", target])
        _, status = self.timed([program("ETCDUTL"), "snapshot", "status", "-w", "json", target])
        return seconds, json.loads(status.read_text())["totalKey"]

    def start_from(self, backup: pathlib.Path) -> None:
        def restore(command: list[str], home: pathlib.Path) -> None:
            flags = [f"{flag}={command[command.index(flag) + 1]}" for flag in MEMBER_FLAGS]
            run([program("ETCDUTL"), "snapshot", "restore", backup, *flags], cwd=home, timeout=COMMAND_SECONDS_MAX)

        # The members restore concurrently, as they would on three machines.
        with concurrent.futures.ThreadPoolExecutor(NODES) as members:
            list(members.map(restore, self.commands, self.homes))
        self.start()

    def etcdctl(self, *words: object) -> tuple[float, pathlib.Path]:
        options = ["--endpoints", ",".join(self.addresses), f"--command-timeout={COMMAND_SECONDS_MAX}s"]
        return self.timed([program("ETCDCTL"), *options, *words])


def program(variable: str) -> str:
    if not (path := clusters.program_from(variable)):
        raise Unsupported(f"{variable} is not set")
    return str(path)


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
