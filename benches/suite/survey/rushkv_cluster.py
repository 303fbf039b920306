"""RushKV's side of each row."""

import functools
import pathlib

from harness import binary, run

from .. import clusters
from ..figures import last_json
from .cluster import Cluster, Unsupported, count_lines, request
from .settings import NODES, Records


class RushkvCluster(Cluster):
    library, http_client = "library", "rushkv-http"

    def __init__(self, generator: pathlib.Path, build: pathlib.Path | None, variables: list[str]) -> None:
        self.build = build or binary("rushkv").parent
        self.variables = variables
        address, commands = clusters.rushkv_commands(NODES, variables, self.build)
        super().__init__(generator, address.split(","), commands)

    def sibling(self) -> Cluster:
        return RushkvCluster(self.generator, self.build, self.variables)

    def try_put(self, address: str) -> bool:
        return request(address, "PUT", "/v1/value?key=probe", "1")[0] < 300

    def try_get(self, address: str, key: str) -> bool:
        return request(address, "GET", f"/v1/value?key={key}")[0] == 200

    def get(self, key: str) -> tuple[float, str]:
        seconds, output = self.tool("rushkv-cli", "get", key)
        return seconds, output.read_text().strip()

    def put(self, key: str, value: str) -> float:
        return self.tool("rushkv-cli", "put", key, value)[0]

    def count(self, prefix: str) -> tuple[float, int]:
        if not self.has_count:
            return self.list_keys(prefix)
        seconds, output = self.tool("rushkv-cli", "count", prefix)
        return seconds, int(output.read_text().split()[0])

    def list_keys(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.tool("rushkv-cli", "scan", "--keys-only", prefix)
        return seconds, count_lines(output, "")

    def delete(self, prefix: str) -> tuple[float, int]:
        seconds, output = self.tool("rushkv-cli", "delete", "--prefix", prefix, "--yes")
        return seconds, int(output.read_text().split()[0])

    def export(self, prefix: str) -> tuple[float, int]:
        # Like etcdctl, this writes to stdout, so neither waits for an fsync.
        seconds, output = self.tool("rushkv-cli", "export", "--prefix", prefix, "-")
        return seconds, count_lines(output, '{"key"')

    def import_records(self, records: Records) -> float:
        file = self.timed(self.generator_command("print", records))[1].replace(self.scratch / "records.jsonl")
        return self.tool("rushkv-cli", "import", file)[0]

    def back_up(self, target: pathlib.Path) -> tuple[float, int]:
        seconds, output = self.tool("rushkvctl", "-o", "json", "backup", "create", "--no-key", target)
        return seconds, last_json(output.read_text())["key_count"]

    def start_from(self, backup: pathlib.Path) -> None:
        self.start()
        # A restore needs a cluster without keys, so this probe reads.
        self.wait_until(lambda address: request(address, "GET", "/v1/value?key=probe")[0] == 404)
        self.tool("rushkvctl", "restore", "--no-key", backup)

    @functools.cached_property
    def has_count(self) -> bool:
        return bool(run([self.program("rushkv-cli"), "count", "--help"], ok=None).returncode == 0)

    def program(self, name: str) -> pathlib.Path:
        if not (path := self.build / name).exists():
            raise Unsupported(f"{path} does not exist")
        return path

    def tool(self, name: str, *words: object) -> tuple[float, pathlib.Path]:
        return self.timed([self.program(name), "-s", ",".join(self.addresses), *words])
