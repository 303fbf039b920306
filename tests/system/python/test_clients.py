"""Uses clusters with openssl, curl and the command-line tool, and runs the programs in examples/."""

import os
import pty
import re
import subprocess

import pytest

from harness import REPO, SecuredCluster, binary, cli, node_modules, run

NODE_EXAMPLE = ["node", "examples/node/main.js"]


@pytest.fixture
def cluster():
    with SecuredCluster(3) as cluster:
        yield cluster


@pytest.fixture
def env(cluster):
    """The environment of the example for Node.js."""
    return {"RUSHKV_SERVER": cluster.servers, "NODE_PATH": str(node_modules(REPO / "examples/node")), **cluster.files}


@pytest.mark.parametrize("version", ["-tls1_2", "-tls1_3"])
def test_openssl_verifies_the_certificate_and_the_address_of_each_node(cluster, version):
    verify = ["-CAfile", cluster.ca_file, "-verify_return_error", "-verify_ip", "127.0.0.1"]
    for node in cluster.nodes:
        run(["openssl", "s_client", version, "-connect", node.address, *verify])


def test_rushkv_cli_needs_only_the_url_that_rushkvctl_user_add_prints(cluster):
    for words in (["put", "key", "value"], ["get", "key"], ["delete", "key"]):
        cli(*words, env={"RUSHKV_URL": cluster.url})


def test_watches_over_grpc_and_http_end_when_their_user_loses_the_right_to_read(cluster):
    cli("put", "watched", "v", env={"RUSHKV_URL": cluster.url})
    header = f"Authorization: Bearer {cluster.token}"
    curl = [
        "curl",
        "-sN",
        "--cacert",
        cluster.ca_file,
        "-H",
        header,
        f"https://{cluster.nodes[1].address}/v1/watch?key=watched",
    ]
    options = {
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
        "env": {**os.environ, "RUSHKV_URL": cluster.url, "no_proxy": "*"},
    }
    commands = [[binary("rushkv-cli"), "watch", "watched"], curl, [*curl, "--http1.1"]]
    watchers = [subprocess.Popen(["timeout", "30", *argv], **options) for argv in commands]
    assert all(b"watched" in it.stdout.readline() for it in watchers)
    cluster.ctl("user", "allow", "app", "write *")
    cli("put", "watched", "forbidden", env={"RUSHKV_URL": cluster.url})
    for watcher in watchers:
        assert b"forbidden" not in watcher.stdout.read() and watcher.wait() != 124


def test_the_example_for_node_js_works_without_the_first_node_and_recognizes_a_write_without_effect(
    cluster, env, scratch
):
    (scratch / "reader").write_text(cluster.add_user("reader", "read *")["token"])
    cluster.nodes[0].stop()
    cli("delete", "app/score", env=env, ok=(0, 3))
    scores = [run(NODE_EXAMPLE, env=env).stdout for _ in range(2)]
    assert scores == ["the score is 1\n", "the score is 2\n"], scores
    assert cli("get", "app/score", env=env).stdout.strip() == "2"
    refused = run(NODE_EXAMPLE, env={**env, "RUSHKV_TOKEN_FILE": f"{scratch}/reader"}, ok=(1,)).stderr
    assert "nothing has changed" in refused and "may not write" in refused, refused


def test_the_example_for_node_js_leaves_a_node_that_hangs(cluster, env):
    with cluster.frozen(0):
        scores = [run(NODE_EXAMPLE, env=env).stdout for _ in range(3)]
    assert scores == [f"the score is {score}\n" for score in (1, 2, 3)], scores


def test_examples_cli_demo_sh_runs_to_its_end_and_leaves_no_keys(node):
    variables = {"RUSHKV_CLI": str(binary("rushkv-cli"))}
    print(f"{len(run([REPO / 'examples/cli_demo.sh', node.address], env=variables, timeout=120).stdout)} characters")
    left = node.cli("scan", "--keys-only", "-o", "plain").stdout
    assert not left.strip(), left


def test_the_commands_of_docs_guides_http_md_print_what_the_page_shows(node):
    page = (REPO / "docs/guides/http.md").read_text(encoding="utf-8").replace("localhost:8080", node.address)
    for commands, shown in re.findall(r"```bash\n(.*?)```\n(?:```text\n(.*?)\n```)?", page, re.S):
        output = run(["bash", "-euc", commands], env={"no_proxy": "*"}).stdout
        assert output.rstrip().endswith(shown) and '"happened"' not in output, output


def test_ctrl_c_reaches_a_command_under_a_lock_even_in_a_process_group_of_its_own(node):
    command = ["timeout", "20", "sh", "-c", "echo started; exec sleep 15"]
    pid, terminal = pty.fork()
    if pid == 0:
        # A background job ignores SIGINT, and so would its children.
        os.execvp(
            "env", ["env", "--default-signal", binary("rushkv-cli"), "-s", node.address, "lock", "l", "--", *command]
        )
    os.read(terminal, 100)
    os.write(terminal, b"\x03")
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.close(terminal)
    assert code == 130, f"exit code {code}"
