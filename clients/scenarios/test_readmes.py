"""The code in the READMEs for Node.js and Java runs, and prints what its comments say."""

import re
import shutil

from harness import REPO, binary, run, single_node

SECONDS = 300


def check(language, fence, command):
    page = (REPO / "clients" / language / "README.md").read_text(encoding="utf-8")
    code = "".join(re.findall(rf"```{fence}\n(.*?)```", page, re.DOTALL))
    with single_node("cluster.partitions=4") as node:
        variables = {"RUSHKV_URL": node.address, "RUSHKV_BIN": str(binary("rushkv").parent)}
        printed = run(command(code), env=variables, timeout=SECONDS).stdout.splitlines()
    shown = re.findall(r"(?:console\.log|IO\.println)\(.*// (.*)", code)
    assert len(shown) > 3 and [line for line in printed if line in shown] == shown


def test_the_readme_for_node_runs(tmp_path):
    def command(code):
        # In a copy of the package, the code can import it by its name.
        for name in "package.json", "dist":
            (shutil.copytree if name == "dist" else shutil.copy)(REPO / "clients/node" / name, tmp_path / name)
        (tmp_path / "node_modules").symlink_to(REPO / "clients/node/node_modules")
        (tmp_path / "readme.ts").write_text(code)
        return ["node", tmp_path / "readme.ts"]

    check("node", "ts", command)


def test_the_readme_for_java_runs(tmp_path):
    def command(code):
        imports = "import io.github.rushkv.*; import io.github.rushkv.Lock; import io.github.rushkv.testing.*;"
        (tmp_path / "Readme.java").write_text(f"{imports}\nvoid main() {{\n{code}}}\n")
        target = REPO / "clients/java/client/target"
        return ["java", "-cp", f"{target}/classes:{(target / 'classpath').read_text()}", tmp_path / "Readme.java"]

    check("java", "java", command)
