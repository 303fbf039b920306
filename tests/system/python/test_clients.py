"""Uses clusters with openssl, curl and the command-line tool, and runs the programs in examples/."""

import os
import pty
import re
import select
import subprocess

import pytest

from harness import REPO, WAIT_MAX, SecuredCluster, binary, cli, node_modules, run

NODE_EXAMPLE = ["node", "examples/node/main.js"]


@pytest.fixture
def cluster():
    with SecuredCluster(3, "cluster.partitions=4") as cluster:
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


def test_one_command_turns_the_url_into_what_curl_and_node_js_need(cluster, scratch):
    cluster.nodes[0].stop()
    directory = scratch / 'it\'s "new"'
    script = """eval "$("$0" credentials "$1")"; unset RUSHKV_URL
        node examples/node/main.js
        curl -sS -K "$1/curlrc" "https://${RUSHKV_SERVER##*,}/v1/value?key=app/score" """
    env = {"RUSHKV_URL": cluster.url, "NODE_PATH": str(node_modules(REPO / "examples/node")), "no_proxy": "*"}
    done = run(["bash", "-ec", script, binary("rushkv-cli"), directory], env=env)
    assert done.stdout == "the score is 1\n1" and cluster.token not in done.stderr
    assert {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()} == dict.fromkeys(
        ["ca.pem", "curlrc", "token"], 0o600
    )

    for wrong in (
        re.sub("ca=.*", "ca=" + 64 * "0", cluster.url),
        cluster.url.replace(cluster.token, "rushkv-token-" + 64 * "0"),
    ):
        assert cli("credentials", scratch / "wrong", env={"RUSHKV_URL": wrong}, ok=None).returncode != 0
    assert not (scratch / "wrong").exists()
    assert cluster.token not in cli("credentials", cluster.url, env=env, cwd=scratch, ok=(2,)).stderr


def test_the_prompt_explains_surprises(node, scratch):
    pid, terminal = pty.fork()
    if pid == 0:
        os.execvp("env", ["env", "--default-signal", "TERM=dumb", f"XDG_STATE_HOME={scratch}", *node.cli_argv()])

    def answer(typed, end=b"rushkv> "):
        os.write(terminal, typed)
        seen = b""
        while end not in seen:
            assert select.select([terminal], [], [], WAIT_MAX)[0], seen
            seen += os.read(terminal, 4096)
        return seen.decode()

    answer(b"")
    assert "quotes" in answer(b'put user:1 "a b"\n') and "--ttl" in answer(b"put user:2 a EX 60\n")
    assert "no pattern" in answer(b"scan user:*\n") and "hint" not in answer(b"scan user:\n")
    assert "no pattern" in answer(b"watch user:*\n", b"synced")
    assert "outcome" not in answer(b"\x03")
    os.write(terminal, b"exit\n")
    assert os.waitpid(pid, 0)[1] == 0
    os.close(terminal)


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
    function = re.search(r"```bash\n(nodes=.*?)```", page, re.S)[1]
    for commands, shown in re.findall(r"```bash\n(.*?)```\n(?:```text\n(.*?)\n```)?", page, re.S):
        output = run(["bash", "-euc", function + commands], env={"no_proxy": "*"}).stdout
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
