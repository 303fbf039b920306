# The commands of RushKV. `make help` lists them.
#
# Building and `make test` need only a Rust toolchain. Packages and system tests also need the packages that `make
# test-deps` installs.

CARGO ?= cargo
# dev: unoptimised, builds fastest. quick: optimised. release: with link-time optimisation, as `make release` builds.
RUN_MODE := $(or $(MODE),dev)
MODE     ?= quick
# Further flags of cargo for development builds and tests. tests/steps.sh sets those of CI.
RUSHKV_CARGO_FLAGS ?=
# Number of tests that run side by side.
THREADS ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# Keeps tools that are built from source, and the Debian root of the system tests, outside the clone.
CACHE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/rushkv

CARGO_DEB_VERSION          := 3.8.0
CARGO_GENERATE_RPM_VERSION := 0.21.1
CARGO_FUZZ_VERSION         := 0.13.1
CARGO_DENY_VERSION         := 0.19.0
MDBOOK_VERSION             := 0.5.2
LYCHEE_VERSION             := 0.23.0
CARGO_ABOUT_VERSION        := 0.9.3
CARGO_CYCLONEDX_VERSION    := 0.5.10
HELM_VERSION               := 4.2.0
NFPM_VERSION               := 2.45.0
# From PyPI.
ZIG_PACKAGES               := cargo-zigbuild==0.24.1 ziglang==0.15.2 maturin==1.17.3

BINARIES := rushkv rushkvctl rushkv-cli
TARGET   := $(or $(CARGO_TARGET_DIR),target)
PACKAGES := target/packages
BUILT     = $(TARGET)/$(if $(filter dev,$(MODE)),debug,$(MODE))

# Cargo enables the features that tests need only if it also builds a test or an example. With the small example, a
# development build is the same as that of `make test`, which then reuses it.
BUILD_dev     = $(CARGO) build --locked $(RUSHKV_CARGO_FLAGS) --example quickstart $(addprefix --bin ,$(1))
BUILD_release = $(CARGO) build --locked --profile $(MODE) --package rushkv --package rushkv-tools --features jemalloc,s3 $(addprefix --bin ,$(1))
BUILD_quick   = $(BUILD_release)
BUILD         = $(or $(call BUILD_$(MODE),$(1)),$(error MODE is "$(MODE)"; use dev, quick or release))

RPM_FLAGS := --auto-req builtin

# jemalloc refuses to run on a kernel with larger pages than it was built for. On Arm, they have up to 2^16 bytes.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE := 16

FUZZ_TARGET := $(abspath $(TARGET))/fuzz

CARGO_DEB          := $(CACHE)/tools/cargo-deb-$(CARGO_DEB_VERSION)/bin/cargo-deb
CARGO_GENERATE_RPM := $(CACHE)/tools/cargo-generate-rpm-$(CARGO_GENERATE_RPM_VERSION)/bin/cargo-generate-rpm
CARGO_FUZZ         := $(CACHE)/tools/cargo-fuzz-$(CARGO_FUZZ_VERSION)/bin/cargo-fuzz
CARGO_DENY         := $(CACHE)/tools/cargo-deny-$(CARGO_DENY_VERSION)/bin/cargo-deny
BOOK_TOOLS         := $(CACHE)/tools/mdbook-$(MDBOOK_VERSION)-lychee-$(LYCHEE_VERSION)
CARGO_ABOUT        := $(CACHE)/tools/cargo-about-$(CARGO_ABOUT_VERSION)/bin/cargo-about
CARGO_CYCLONEDX    := $(CACHE)/tools/cargo-cyclonedx-$(CARGO_CYCLONEDX_VERSION)/bin/cargo-cyclonedx
HELM               := $(CACHE)/tools/helm-$(HELM_VERSION)/bin/helm
NFPM               := $(CACHE)/tools/nfpm-$(NFPM_VERSION)/bin/nfpm
CARGO_ZIGBUILD     := $(CACHE)/tools/$(subst ==,-,$(subst $() ,-,$(ZIG_PACKAGES)))/bin/cargo-zigbuild
RELEASE_TOOLS      := $(CARGO_ABOUT) $(CARGO_CYCLONEDX) $(HELM) $(NFPM) $(CARGO_ZIGBUILD)
ADVISORIES         := https://github.com/rustsec/advisory-db

# Debian packages for packaging and the system tests. Debian's Python and Node.js are too old for them.
DEBS := binutils cpio debootstrap dpkg-dev iproute2 lintian mandoc nftables openssl procps prometheus \
        rpm rpmlint shellcheck systemd systemd-container util-linux e2fsprogs libfaketime \
        etcd-client etcd-server redis-server buildah chromium curl nginx-light \
        binutils-aarch64-linux-gnu libgcc-s1-arm64-cross qemu-user

.DEFAULT_GOAL := build
.SUFFIXES:
.PHONY: help run build server cli proto generate generate-go test test-slow test-all test-clients test-release test-deps torture ledger
.PHONY: test-generated test-system simulate fuzz lint lint-python deny fmt book deb rpm stage release clean
.PHONY: etcd etcd-packages test-etcd verify lint-go lint-new

help: ## list all commands
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "%-22s %s\n", $$1, $$2 }'
	@echo "MODE=dev builds without optimisation, and MODE=release as for a release."

run: MODE := $(RUN_MODE)
run: build ## build without optimisation, and run one node on localhost:8080 with its data in ./data/node1
	@echo "Starting a node on localhost:8080 with its data in ./data/node1. It serves once it logs 'ready'. Ctrl-C stops it."
	@echo "In another terminal: ./rushkv-cli put greeting hello && ./rushkv-cli get greeting"
	@echo "In a browser: http://localhost:8080/"
	@exec ./rushkv -id=node1 -addr=localhost -port=8080 -data=./data/node1

build: ## build ./rushkv, ./rushkvctl and ./rushkv-cli with optimisation
	$(call BUILD,$(BINARIES))
	@$(call place,$(BINARIES))

server: ## build only ./rushkv
	$(call BUILD,rushkv)
	@$(call place,rushkv)

cli: ## build only ./rushkv-cli
	$(call BUILD,rushkv-cli)
	@$(call place,rushkv-cli)

etcd: ## build ./rushkv-etcd, the gateway for etcd's API (needs Go or micromamba)
	clients/go/with-go go -C gateways/etcd build -o $(CURDIR)/rushkv-etcd .

# Create hard links if the file system supports them, since the binaries are large.
place = for name in $(1); do ln -f $(BUILT)/$$name ./$$name 2>/dev/null || cp -f $(BUILT)/$$name ./$$name; done

proto: ## write proto/rushkv.pb, a descriptor set for grpcurl -protoset
	$(CARGO) run --locked --quiet --bin rushkv -- --generate protoset > proto/rushkv.pb.part
	@mv -f proto/rushkv.pb.part proto/rushkv.pb
	@echo "proto/rushkv.pb: grpcurl -plaintext -protoset proto/rushkv.pb localhost:8080 list"

generate: ## update the generated gRPC code and reference pages
	$(CARGO) run --locked --quiet --package rushkv-codegen
	RUSHKV_GENERATE=1 $(CARGO) test --locked $(RUSHKV_CARGO_FLAGS) --quiet --lib reference

generate-go: ## update the stubs of the Go library (needs Go)
	clients/go/with-go go -C clients/go/tests run ./generate

# Many quick tests mostly wait, so each of the two programs at a time runs two more than there are cores.
test: THREADS := $(shell echo $$(($(THREADS) + 2)))
test: ## run the quick tests: all that are not in a module named slow
	@CARGO=$(CARGO) tests/run --side-by-side --test-threads=$(THREADS) --skip slow::

test-slow: ## run the slow tests, or those whose names contain ONLY
	@CARGO=$(CARGO) tests/run --tests -- --test-threads=$(THREADS) $(or $(ONLY),slow::)

test-generated: ## check that the generated gRPC code matches proto/
	$(CARGO) test --locked --quiet --package rushkv-codegen

test-all: test-generated ## run the quick and the slow tests: all that need only the toolchain
	@CARGO=$(CARGO) tests/run -- --quiet --test-threads=$(THREADS)

test-clients: ## build and test the client libraries (needs Python, Go, Node.js, and Java with Maven); QUICK=1 leaves out the long tests
	@CACHE=$(CACHE) CARGO=$(CARGO) QUICK=$(QUICK) clients/test

test-etcd: ## test the gateway for etcd's API on the server of make run (needs Go or micromamba)
	@CACHE=$(CACHE) clients/go/with-go gateways/etcd/test

# These tests check documented limits, so the nodes run with their real pauses. Cargo builds the tools only together with
# a test from their package.
test-system: ## run the system tests in Rust, or those whose names contain ONLY (needs root)
	@CARGO=$(CARGO) RUSHKV_LOOP_SPEEDUP=1 tests/run --test system --test programs -- --nocapture --test-threads=1 $(ONLY)

verify: ## run all that CI runs; tests/not-in-ci lists the rest (needs root)
	@CACHE=$(CACHE) .ci/run

test-release: ## run all slow tests and all system tests, and continue where the last run stopped (needs root)
	@CACHE=$(CACHE) CARGO=$(CARGO) tests/release

# Without tests and features, clippy sees the code as it is released, without test hooks.
# The documentation includes private items, so that the comment of a module can link to its parts. With the small example, it
# needs the same dependencies as the first run of clippy.
lint: export RUSTDOCFLAGS = -D warnings -A rustdoc::private_intra_doc_links
lint: ## check the formatting, run clippy and build the API documentation, without tolerating warnings
	$(CARGO) fmt --all --check
	CARGO=$(CARGO) packaging/release/check-hooks
	$(CARGO) clippy --workspace --locked --all-targets --features fuzzing,s3 -- -D warnings
	$(CARGO) clippy --workspace --locked --test system --features fuzzing,s3 -- -D warnings
	$(CARGO) clippy --package rushkv --package rushkv-tools --locked -- -D warnings
	$(CARGO) clippy --package rushkv-client --locked -- -D warnings
	$(CARGO) doc --workspace --locked --lib --example quickstart --features fuzzing,s3 --no-deps --document-private-items

lint-python: ## check the code in Python with ruff
	tests/with-python ruff check
	tests/with-python ruff format --diff

lint-go: ## check the formatting and the dependencies of all Go modules, and lint the library (needs Go or micromamba)
	@CACHE=$(CACHE) QUICK=$(QUICK) clients/go/with-go tests/lint/go

lint-new: ## lint and type-check the new files of the console and the gateway (needs Node.js, and Go or micromamba)
	MYPYPATH=tests:benches:clients/python/python tests/with-python mypy --strict --allow-untyped-calls --follow-imports=silent --cache-dir=target/mypy \
		--explicit-package-bases tests/lint/new_files.py benches/suite/batches.py benches/suite/writes.py benches/suite/survey \
		benches/libraries/python/sample.py
	CACHE=$(CACHE) PYTHONPATH=tests tests/with-python python tests/lint/new_files.py

deny: $(CARGO_DENY) ## check licences, origins and known vulnerabilities of all dependencies
	$(CARGO_DENY) --workspace --locked check --allow license-not-encountered bans licenses sources
	$(CARGO_DENY) --manifest-path clients/python/Cargo.toml --locked check --config deny.toml --allow license-not-encountered licenses sources
	@if curl --fail --head --max-time 20 $(ADVISORIES) >/dev/null 2>&1; then $(CARGO_DENY) --workspace --locked check advisories; \
		else echo "deny: vulnerabilities were not checked, because their database can't be reached"; fi

fmt: ## format the code
	$(CARGO) fmt --all

book: $(BOOK_TOOLS)/bin/mdbook ## build the documentation with search into target/book/html, and check its links
	PATH=$(BOOK_TOOLS)/bin:$$PATH packaging/book/build target/book

test-deps: ## install the Debian packages for packaging and system tests (as root)
	@set -eu; missing=; for p in $(DEBS); do \
		dpkg-query -W -f='$${Status}' $$p 2>/dev/null | grep -q 'ok installed' || missing="$$missing $$p"; done; \
	if [ -z "$$missing" ]; then echo "test-deps: all packages are installed"; else \
		export DEBIAN_FRONTEND=noninteractive RUNLEVEL=1; \
		echo "test-deps: installing$$missing"; apt-get -qq update; \
		apt-get -qq install -y --no-install-recommends -o DPkg::Lock::Timeout=120 $$missing >/dev/null; fi

LEDGER := $(CURDIR)/target/ledger.jsonl

SERVER_CRATES := rushkv rushkv-base rushkv-storage rushkv-raft rushkv-state

# The time limits are meant for an optimised server, but only a development build has crash points and slow fsyncs.
# Each cluster keeps two cores busy, so with fewer than four, the engines take turns.
torture: THREADS := $(shell echo $$(($(THREADS) < 4 ? 1 : 2)))
torture: ## inject random faults under a checked load for MINUTES (10) per engine (as root, after make test-deps)
	RUSHKV_COMMIT=$$(git rev-parse --short HEAD) RUSHKV_TORTURE_MINUTES=$(or $(MINUTES),10) RUSHKV_LEDGER=$(LEDGER) \
		RUSHKV_LOOP_SPEEDUP=1 $(CARGO) test $(SERVER_CRATES:%=--config profile.dev.package.%.opt-level=1) --features jemalloc --locked \
		--test system --test programs -- --nocapture --test-threads=$(THREADS) torture::responses_are_correct_under_faults; \
		code=$$?; tests/ledger_summary.py; exit $$code

ledger: ## print the results of all runs of make torture
	@tests/ledger_summary.py

simulate: ## run SEEDS (500) simulated clusters per scenario, starting with seed FROM (1)
	RUSHKV_SIM_SEEDS=$(or $(SEEDS),500) RUSHKV_SIM_FROM=$(or $(FROM),1) \
		$(CARGO) test --package rushkv --locked --profile simulate --lib -- --nocapture \
		slow::seeds slow::healing_seeds slow::watch_seeds split_seeds zone_seeds \
		slow::transaction_seeds forgetting_seeds deletions_keep

# Coverage needs compiler flags that a stable compiler accepts only with RUSTC_BOOTSTRAP. Sanitizers are disabled,
# because the crate has no unsafe code and runs three times as fast without them.
fuzz: $(CARGO_FUZZ) ## run all decoders, or those in NAMES, under libFuzzer for SECONDS (60) each (needs a C++ compiler)
	cd fuzz && RUSTC_BOOTSTRAP=1 $(CARGO_FUZZ) build --fuzz-dir . --sanitizer none --target-dir $(FUZZ_TARGET)
	RUSHKV_FUZZER=$$(ls $(FUZZ_TARGET)/*/release/decoder) fuzz/run $(or $(SECONDS),60) $(NAMES)

# BUILT=DIR packages existing binaries instead of building them.
stage: $(if $(filter command,$(origin BUILT)),,build)
	packaging/stage $(BUILT) $(PACKAGES)/stage

# dpkg-shlibdeps has to find Debian's libgcc before that of another compiler, which belongs to no package. If it fails,
# cargo-deb leaves out the dependencies, and still succeeds.
deb: stage $(CARGO_DEB) ## build the .deb into target/packages
	@set -e; libraries=/usr/lib/$$(dpkg-architecture --query DEB_HOST_MULTIARCH); \
		deb=$$(LD_LIBRARY_PATH=$$libraries $(CARGO_DEB) --no-build --no-strip --quiet $(DEB_FLAGS) --output $(PACKAGES)/); \
		dpkg-deb --field "$$deb" Depends | grep -q libc6 \
			|| { rm "$$deb"; echo "deb: a library of the programs belongs to no package; find it with ldd" >&2; exit 1; }; \
		echo "$$deb"

# The first versions of RHEL 8 can't read the default compression, zstd.
rpm: stage $(CARGO_GENERATE_RPM) ## build the .rpm into target/packages
	$(CARGO_GENERATE_RPM) $(RPM_FLAGS) --payload-compress gzip --output $(PACKAGES)/
	@ls $(PACKAGES)/*.rpm

etcd-packages: $(NFPM) ## build the gateway's .deb, .rpm and tarball into target/gateways/packages (needs Go or micromamba)
	PATH=$(dir $(NFPM)):$$PATH clients/go/with-go gateways/etcd/packaging/build target/gateways/packages $$(uname -m)

release: $(RELEASE_TOOLS) ## build all files of a release into dist/, for x86-64 and Arm (needs x86-64, micromamba and make test-deps)
	PATH=$(subst $() ,:,$(dir $(RELEASE_TOOLS))):$$PATH CARGO=$(CARGO) packaging/release/build

# Builds the tools from the registry at an exact version. This happens once and takes some minutes for each.
# They run only briefly, so full optimisation would cost more time than it saves.
TOOL_PROFILE := --config profile.release.opt-level=1 --config profile.release.lto='"off"' --config profile.release.codegen-units=16
$(CARGO_ABOUT): FEATURES := --features cli
$(CARGO_ABOUT) $(CARGO_CYCLONEDX) $(CARGO_DEB) $(CARGO_FUZZ) $(CARGO_GENERATE_RPM): $(CACHE)/tools/%:
	$(CARGO) install --locked --quiet $(TOOL_PROFILE) --root $(dir $(@D)) $(FEATURES) $(shell echo $* | sed 's|-\([0-9.]*\)/.*|@\1|')

$(CARGO_ZIGBUILD):
	python3 -m venv $(dir $(@D))
	$(@D)/pip install --quiet --disable-pip-version-check $(ZIG_PACKAGES)

$(HELM):
	micromamba create --yes --quiet --prefix $(dir $(@D)) --channel conda-forge kubernetes-helm=$(HELM_VERSION)

$(NFPM):
	GOBIN=$(@D) clients/go/with-go go install github.com/goreleaser/nfpm/v2/cmd/nfpm@v$(NFPM_VERSION)

# Building this tool takes minutes, so use the program from conda-forge if possible.
$(CARGO_DENY):
	micromamba create --yes --quiet --prefix $(dir $(@D)) --channel conda-forge cargo-deny=$(CARGO_DENY_VERSION) \
		|| $(CARGO) install --locked --quiet --root $(dir $(@D)) cargo-deny@$(CARGO_DENY_VERSION)

$(BOOK_TOOLS)/bin/mdbook:
	micromamba create --yes --quiet --prefix $(BOOK_TOOLS) --channel conda-forge lychee=$(LYCHEE_VERSION) mdbook=$(MDBOOK_VERSION) \
		|| $(CARGO) install --locked --quiet --root $(BOOK_TOOLS) lychee@$(LYCHEE_VERSION) mdbook@$(MDBOOK_VERSION)

clean: ## remove all build output, but not ./data
	$(CARGO) clean
	rm -rf dist
	rm -f $(BINARIES) rushkv-etcd proto/rushkv.pb proto/rushkv.pb.part
