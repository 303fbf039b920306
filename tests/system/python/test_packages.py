"""Checks the package files: contents, lint, and declared dependencies."""

import re

import pytest

from harness import PROGRAMS, REPO, glibc_needed, package, run, temporary_directory

COMMON = (
    [f"/usr/bin/{name}" for name in PROGRAMS]
    + [f"/usr/share/man/man1/{name}.1.gz" for name in PROGRAMS]
    + [f"/usr/share/bash-completion/completions/{name}" for name in PROGRAMS]
    + [f"/usr/share/fish/vendor_completions.d/{name}.fish" for name in PROGRAMS]
    + [
        "/usr/lib/systemd/system/rushkv.service",
        "/usr/lib/sysusers.d/rushkv.conf",
        "/usr/lib/tmpfiles.d/rushkv.conf",
        "/etc/rushkv/rushkv.toml",
        "/etc/rushkv/conf.d/README",
        "/usr/share/doc/rushkv/README.md",
        "/usr/share/doc/rushkv/docs/README.md",
        "/usr/share/doc/rushkv/docs/operations/alerts.md",
        "/usr/share/doc/rushkv/docs/reference/metrics.md",
        "/usr/share/doc/rushkv/examples/prometheus.yml",
        "/usr/share/doc/rushkv/examples/alerts.yml",
        "/usr/share/doc/rushkv/examples/overview.json",
        "/usr/share/doc/rushkv/examples/cluster.json",
    ]
)


def version_of(text):
    return tuple(int(part) for part in text.split("."))


def libraries_needed(binary):
    return set(re.findall(r"NEEDED\s+(\S+)", run(["objdump", "-p", binary]).stdout))


def expect_files(listed, wanted):
    missing = sorted(set(wanted) - set(listed))
    assert not missing, f"not in the package: {missing}"


def expect_working_links(root):
    pages = list(root.rglob("*.md"))
    links = [(page, link) for page in pages for link in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text())]
    dead = [f"{page.relative_to(root)}: {link}" for page, link in links if not (page.parent / link).exists()]
    assert not dead and links, f"of {len(links)} links, these are dead: {dead}"


def test_systemd_analyze_rates_the_unit_at_1_2_or_better():
    unit = REPO / "systemd/rushkv.service"
    report = run(["systemd-analyze", "security", "--offline=true", "--threshold=12", unit]).stdout
    print(report.strip().splitlines()[-1].strip("→ "))


def test_promtool_accepts_etc_prometheus_yml():
    run(["promtool", "check", "config", REPO / "etc/prometheus.yml"])


def test_shellcheck_accepts_the_shell_scripts():
    scripts = run(
        ["git", "grep", "--files-with-matches", "-E", "^#!.*(/| )(ba)?sh$", "--", ":!*.md", ":!*.rs"]
    ).stdout.split()
    scripts.append("tests/steps.sh")
    run(["shellcheck", "--external-sources", *scripts], cwd=REPO)
    run(["shellcheck", "--shell=sh", *sorted((REPO / "packaging/rpm").glob("*.sh"))])


@pytest.fixture(scope="module")
def unpacked():
    """The files of the .deb."""
    with temporary_directory() as directory:
        run(["dpkg-deb", "-R", package("deb"), directory / "deb"])
        yield directory / "deb"


def test_the_deb_has_every_file_owned_by_root_with_the_right_modes():
    lines = run(["dpkg-deb", "-c", package("deb")]).stdout.splitlines()
    files = {line.split()[5].lstrip("."): line.split() for line in lines}
    expect_files(files, COMMON + ["/usr/share/doc/rushkv/copyright", "/usr/share/doc/rushkv/changelog.gz"])
    for name, line in files.items():
        assert line[1] == "0/0", f"owner of {name}"
    for name in PROGRAMS:
        assert files[f"/usr/bin/{name}"][0] == "-rwxr-xr-x", f"mode of {name}"
    assert files["/etc/rushkv/rushkv.toml"][0] == "-rw-r--r--", "mode of rushkv.toml"


def test_the_links_between_the_docs_in_the_deb_work(unpacked):
    expect_working_links(unpacked / "usr/share/doc/rushkv")


def test_the_configuration_files_are_conffiles(unpacked):
    seen = sorted((unpacked / "DEBIAN/conffiles").read_text().split())
    assert seen == ["/etc/rushkv/backup.env", "/etc/rushkv/conf.d/README", "/etc/rushkv/rushkv.toml"], "conffiles"


def test_the_package_does_not_start_the_service(unpacked):
    postinst = (unpacked / "DEBIAN/postinst").read_text()
    assert not re.search(r"deb-systemd-invoke\s+(start|restart)\b", postinst) and "systemctl start" not in postinst, (
        postinst
    )


def test_the_deb_depends_on_a_glibc_that_has_every_symbol_the_binaries_use(unpacked):
    needed = max(glibc_needed(unpacked / "usr/bin" / name) for name in PROGRAMS)
    control = (unpacked / "DEBIAN/control").read_text()
    depends = re.search(r"^Depends: (.*)$", control, re.M).group(1)
    declared = re.search(r"libc6 \(>= ([0-9.]+)", depends)
    assert declared and version_of(declared.group(1)) >= needed, (
        f"binaries use GLIBC_{'.'.join(map(str, needed))}; Depends: {depends}"
    )
    print(f"binaries use GLIBC_{'.'.join(map(str, needed))}; Depends: {depends}")


def test_the_binaries_link_only_to_the_c_library_and_gccs_runtime(unpacked):
    allowed = {"libc.so.6", "libm.so.6", "libgcc_s.so.1", "ld-linux-x86-64.so.2", "ld-linux-aarch64.so.1"}
    # Before glibc 2.34, these parts were separate files.
    allowed |= {"libpthread.so.0", "libdl.so.2"}
    for name in PROGRAMS:
        more = libraries_needed(unpacked / "usr/bin" / name) - allowed
        assert not more, f"{name} needs {more}"


def test_lintian_reports_nothing_except_documented_overrides():
    report = run(["lintian", "--allow-root", "--fail-on", "error,warning", package("deb")], ok=None, timeout=180)
    assert report.returncode == 0 and not report.stdout.strip(), report.stdout + report.stderr


def test_the_man_pages_are_well_formed(unpacked):
    for name in PROGRAMS:
        page = unpacked / f"usr/share/man/man1/{name}.1.gz"
        report = run(["mandoc", "-T", "lint", "-W", "error", page], ok=None)
        assert report.returncode <= 2, f"{name}: {report.stdout}"
        text = run(["mandoc", "-T", "ascii", page]).stdout
        assert len(text.splitlines()) >= 20, f"{name}: only {len(text.splitlines())} lines"


def test_the_bash_completions_load_and_register(unpacked):
    for name in PROGRAMS:
        script = unpacked / f"usr/share/bash-completion/completions/{name}"
        seen = run(["bash", "-c", f'source "{script}" && complete -p {name}']).stdout
        assert name in seen, seen


def test_the_rpm_has_every_file():
    listed = run(["rpm", "-qpl", package("rpm")]).stdout.split()
    expect_files(listed, COMMON + ["/usr/share/licenses/rushkv/LICENSE", "/usr/share/doc/rushkv/CHANGELOG.md"])


def test_the_configuration_files_are_marked_noreplace():
    flags = run(["rpm", "-qp", "--qf", "[%{FILENAMES} %{FILEFLAGS:fflags}\n]", package("rpm")]).stdout
    config = sorted(line.split()[0] for line in flags.splitlines() if "cn" in (line.split() + [""])[1])
    assert config == ["/etc/rushkv/backup.env", "/etc/rushkv/conf.d/README", "/etc/rushkv/rushkv.toml"], "config files"


def test_the_rpm_requires_exactly_the_glibc_symbols_that_the_binaries_use_systemd_and_a_shell(scratch):
    run(["sh", "-c", 'rpm2cpio "$0" | cpio -id --quiet', package("rpm")], cwd=scratch)
    requires = set(run(["rpm", "-qp", "--requires", package("rpm")]).stdout.splitlines())
    needed = max(glibc_needed(scratch / "usr/bin" / name) for name in PROGRAMS)
    declared = max(version_of(found) for found in re.findall(r"libc\.so\.6\(GLIBC_([0-9.]+)\)", "\n".join(requires)))
    assert declared == needed, "newest glibc symbol required"
    for name in PROGRAMS:
        for library in libraries_needed(scratch / "usr/bin" / name):
            assert any(line.startswith(library) or library.startswith("ld-linux") for line in requires), (
                f"{name} needs {library}, the package does not require it: {sorted(requires)}"
            )
    for word in ("systemd", "/bin/sh"):
        assert word in requires, f"no requirement on {word}: {sorted(requires)}"


def test_rpmlint_reports_nothing_except_documented_filters():
    report = run(["rpmlint", "-c", REPO / "packaging/rpm/rpmlint.toml", package("rpm")], ok=None, timeout=180).stdout
    assert re.search(r"\b0 errors, 0 warnings\b", report), report
