# Busbar's commands; `make` alone lists them. CONTRIBUTING.md says which cargo profile serves what.

SHELL := /bin/sh
# Read when a recipe runs, not when make starts: `deps` may have changed what it finds.
ENV := . ./.ci/env
CARGO := $(ENV); cargo
# The release profile links an optimised RocksDB.
RELEASE_ENV := export BUSBAR_ROCKSDB_OPT_LEVEL=2; $(ENV)
RUFF := busbar-python -m ruff
PYTHON_SERVICES := tests/push broker/cli/examples
PYTHON_SOURCES := $(PYTHON_SERVICES) .ci/site tests/openapi tests/python tests/kafka tests/chaos/queues tests/kubernetes benches/compare
GO_SOURCES := benches/compare/kload
# vet compiles the dependencies first. It does so without optimisation.
GO_VET := CGO_ENABLED=0 go vet -C $(GO_SOURCES) -gcflags='all=-N -l -dwarf=false' ./...
SHELL_SOURCES := .ci/cross .ci/deps .ci/deps-test .ci/postgres .ci/rocksdb docker/image.sh
SHELL_SOURCES += $(addprefix tests/released/,build.sh commands.sh compat.sh rolling-upgrade.sh)
SHELL_SOURCES += $(wildcard broker/cli/dist/*.sh) tests/released/level-11-cluster.sh tests/openapi/run.sh
SHELL_SOURCES += $(addprefix tests/released/,level-12.sh level-13.sh level-14.sh)
LINTERS := python node go shellcheck actionlint
KAFKA := busbar-python -B tests/kafka
# A build selects all programs, and `--bin` picks one. Another selection would compile again, with other features.
PROGRAMS := -p busbar -p busbar-bench -p busbar-sim -p busbar-chaos -p busbar-checker
WORKSPACE := --workspace --no-default-features
# The packages that are no default members. Only `test-all` builds them.
EXTRAS := busbar-models busbar-outbox-examples busbar-prometheus-example
# The demo and the tests have one feature set, so that each reuses the other's build. jemalloc is not in it.
CORE := --no-default-features
# The named packages, with the feature set of CORE.
packages = $(addprefix --package ,$(1) busbar-features) --no-default-features
# The features that no test turns on. `lint-all` adds those that need a C library.
LINTED_FEATURES := busbar-bench/nats busbar-chaos/nats busbar-fuzz/libfuzzer busbar-sim/planted
LINTED := $(if $(P),$(call packages,$(P)),$(WORKSPACE))
LINTED += $(addprefix --features ,$(filter $(if $(P),$(P)/%,%),$(LINTED_FEATURES)))
# Outside the scenarios, only the tests of the outbox examples need an outside program.
CHECK_PROGRAMS := $(if $(filter busbar-outbox-examples,$(P)),postgres)
# The outside programs of the lints, and of the ignored scenarios that `ci` runs.
CI_PROGRAMS := $(LINTERS) chromium curl minio openssl xz
# Naming an example gives the dependencies the features of the tests.
BUILD_DEMO := $(CARGO) build --locked $(CORE) --bin busbar --example shop
BUILD_BENCH := $(RELEASE_ENV); cargo build --release --locked $(PROGRAMS) --bin busbar-bench
NEXTEST := $(CARGO) nextest run --locked
# $(call nextest_on,DIRECTORY): the scenarios take the programs there, and don't each ask cargo whether they are fresh.
nextest_on = $(ENV); TEST_PROGRAMS="$$CARGO_TARGET_DIR/$(1)" cargo nextest run --locked $(CORE)
# Filtersets of nextest: the ignored tests that `ci` runs, and the tests that need a missing program.
SAMPLE := ($$(.ci/deps sample-filter))
MISSING := ($$(.ci/deps missing-filter))

.DEFAULT_GOAL := help
.PHONY: help deps tools busbar build programs demo shop unit check test ci test-all lint lint-all doc doc-all fix compat
.PHONY: test-programs test-build test-run test-sample test-extras test-ignored release-programs
.PHONY: docs manual cross shipped dist installcheck deny
.PHONY: kafka-conformance kafka-mirroring kafka-chaos kafka-bench queue-chaos queue-bench kubernetes bench soak fuzz image screenshot clean

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 19

deps: ## install what the build and the tests need and this machine lacks, also what failed before
	@.ci/deps again
	@.ci/deps missing

tools:
	@.ci/deps

busbar: ## build busbar, optimised
	@$(RELEASE_ENV); .ci/deps build
	$(RELEASE_ENV); cargo build --release --locked $(PROGRAMS) --bin busbar

build: ## build busbar, busbar-bench, busbar-sim, busbar-chaos and busbar-checker, optimised
	@$(RELEASE_ENV); .ci/deps build
	$(RELEASE_ENV); cargo build --release --locked $(PROGRAMS)

programs: ## build the same programs quickly, for the tests
	@.ci/deps build
	$(CARGO) build --profile quick --locked $(PROGRAMS)

demo: ## start three brokers, kill the leader, check every acknowledged record
	@echo "[1/3] checking for a C++ compiler, libclang and RocksDB"
	@.ci/deps build
	@echo "[2/3] compiling busbar (some minutes, the first time)"
	@$(BUILD_DEMO)
	@echo "[3/3] running the demo for 15 s; this build is not optimised, and \`make bench\` shows the speed"
	@$(ENV); "$$CARGO_TARGET_DIR/debug/busbar" demo

shop: ## an example: one policy acts on services in Rust, Python and Node.js (needs python3 and node)
	@.ci/deps build
	@$(BUILD_DEMO)
	@$(ENV); broker/cli/examples/shop/run.sh "$$CARGO_TARGET_DIR/debug/busbar" "$$CARGO_TARGET_DIR/debug/examples/shop"

# It leaves out the examples, benchmarks and slow test programs, so that they are not compiled either.
unit: ## the quick tests of the libraries and the command, without real nodes
	@.ci/deps with nextest
	$(NEXTEST) $(CORE) --profile quick --lib --bin busbar $(addprefix --test ,client machine proto)

check: lint ## format, lints and the quick tests (P=crate: that crate, with all its tests but the scenarios)
	@.ci/deps with nextest $(CHECK_PROGRAMS)
	$(NEXTEST) $(if $(P),$(call packages,$(P)) --profile crate --run-ignored all,$(CORE) --profile quick) -E "not $(MISSING)" --no-tests=pass
	@.ci/deps missing $(LINTERS) $(CHECK_PROGRAMS)

test: ## the tests that need only Rust, some with real nodes; reuses the demo's build
	@.ci/timed "$(MAKE)" test-build test-run

ci: ## `test`, lints, documentation, the released data, some simulator seeds, and a few tests with outside programs
	@.ci/timed "$(MAKE)" test lint doc test-sample; code=$$?; .ci/deps missing $(CI_PROGRAMS) && exit $$code

test-all: ## `test`, lints, documentation, and every other test but the long ones of `soak`
	@.ci/timed "$(MAKE)" test tools lint doc test-extras programs test-ignored; code=$$?; .ci/deps missing && exit $$code

lint: ## format and lints; never writes to the tree
	@.ci/deps with $(LINTERS)
	$(CARGO) fmt $(if $(P),--package $(P),--all) --check
	$(CARGO) clippy --locked $(LINTED) --all-targets -- -D warnings
	$(ENV); ! .ci/deps has python || { \
		$(RUFF) format --no-cache --quiet --check $(PYTHON_SOURCES) && $(RUFF) check --no-cache --quiet $(PYTHON_SOURCES) && \
		(cd tests/kafka && busbar-python -m mypy --cache-dir "$$CARGO_TARGET_DIR/mypy" .) && \
		busbar-python -m mypy --strict --cache-dir "$$CARGO_TARGET_DIR/mypy-services" $(PYTHON_SERVICES) .ci/site && \
		(cd tests/chaos/queues && busbar-python -m mypy --cache-dir "$$CARGO_TARGET_DIR/mypy-queues" .) && \
		(cd tests/kubernetes && busbar-python -m mypy --cache-dir "$$CARGO_TARGET_DIR/mypy-kubernetes" .) && \
		(cd benches/compare && busbar-python -m mypy --cache-dir "$$CARGO_TARGET_DIR/mypy-compare" .); }
	! .ci/deps has node || tests/console/lint.sh
	$(ENV); ! .ci/deps has go || { ! gofmt -d $(GO_SOURCES) tests/openapi tests/kafka/clients | grep . && $(GO_VET); }
	$(ENV); ! .ci/deps has shellcheck || shellcheck --external-sources --check-sourced $(SHELL_SOURCES)
	$(ENV); ! .ci/deps has actionlint || actionlint .github/workflows/*.yml

# The chaos tool links an installed librdkafka. `lint` turns the planted bugs on, so their switches are linted off too.
lint-all: ## lint with the features that need a C library: jemalloc and librdkafka
	@.ci/deps kafka
	$(ENV); use_kafka_libraries; lib=$$($(KAFKA)/install.py librdkafka)/prefix/lib && \
	PKG_CONFIG_PATH="$$lib/pkgconfig:$$PKG_CONFIG_PATH" cargo clippy --locked --workspace --all-features --all-targets -- -D warnings
	$(CARGO) clippy --locked -p busbar-planted -- -D warnings

# The workspace turns on the client's optional features, so the client is also linted and documented without them.
doc: ## check the published crates' documentation, and the client without its optional features
	$(CARGO) clippy --locked -p busbar-client -- -D warnings
	$(CARGO) clippy --locked -p busbar-client --features tracing -- -D warnings
	$(ENV); RUSTDOCFLAGS="-D warnings" cargo doc --locked -p busbar-client -p busbar-proto --no-deps

# These comments may link to private items.
doc-all: ## check the links in the comments of all crates
	@.ci/deps build
	$(ENV); RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
		cargo doc --locked $(WORKSPACE) --no-deps --keep-going

docs: ## the manual as a searchable site, in site/book of the target directory (needs python3, and mdbook or micromamba)
	@.ci/deps docs
	@$(ENV); python3 -B .ci/site/build.py "$$CARGO_TARGET_DIR/site"

manual: test-programs ## write the generated pages of the manual
	export UPDATE_MANUAL=1; $(call nextest_on,debug) generated_page

test-programs:
	@.ci/deps with nextest
	$(BUILD_DEMO)

test-build: test-programs
	$(NEXTEST) $(CORE) --no-run

test-run:
	$(call nextest_on,debug)
	$(CARGO) test --locked $(CORE) --doc

test-sample:
	@.ci/deps with nextest $(CI_PROGRAMS)
	.ci/deps-test
	$(BUILD_DEMO) --bin busbar-sim
	$(call nextest_on,debug) --run-ignored only -E "$(SAMPLE) - $(MISSING)"

test-extras:
	$(NEXTEST) $(call packages,$(EXTRAS)) --run-ignored all -E "not $(MISSING) - package(busbar-features)"

test-ignored:
	.ci/deps-test
	$(call nextest_on,quick) --run-ignored only -E "not $(MISSING)"

fix: ## format and apply clippy's suggestions
	@.ci/deps with python node go
	$(CARGO) clippy $(LINTED) --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all
	$(ENV); ! .ci/deps has python || $(RUFF) format --no-cache --quiet $(PYTHON_SOURCES)
	! .ci/deps has node || tests/console/lint.sh --fix
	$(ENV); ! .ci/deps has go || gofmt -w $(GO_SOURCES) tests/openapi tests/kafka/clients

release-programs:
	@.ci/deps build
	@$(ENV); tests/released/build.sh

compat: programs release-programs ## the latest release's clients on new brokers, a rolling upgrade from it, and a rollback
	@$(ENV); tests/released/compat.sh

cross: ## type-check the client for macOS and Windows, and the command for macOS
	@.ci/deps cross
	@.ci/cross

# What ships must not depend on a RocksDB that happens to be installed here.
shipped dist image: export ROCKSDB_STATIC = 1
# jemalloc aborts on pages larger than those it was built for, and Arm kernels use up to 64 KiB.
ifeq ($(shell uname -m),aarch64)
shipped dist image installcheck: export JEMALLOC_SYS_WITH_LG_PAGE = 16
endif

# The same busbar-bench trains busbar and goes into the packages.
shipped: ## build busbar with link-time and profile-guided optimisation, which compiles it twice, and busbar-bench
	@$(RELEASE_ENV); .ci/deps dist
	$(BUILD_BENCH)
	@$(RELEASE_ENV); broker/cli/dist/optimise.sh

dist: shipped ## a tarball and a Debian package of both programs, in dist/ of the target directory
	@$(ENV); broker/cli/dist/build.sh

installcheck: dist ## try the tarball, the Debian package, the packaged crates and `cargo install`
	@$(RELEASE_ENV); broker/cli/dist/check.sh

deny: ## check the dependencies' licences, sources and bans against deny.toml
	@.ci/deps deny
	$(CARGO) deny --locked check bans licenses sources

bench: build ## a local three-node cluster under full load for 10 s (ARGS: --secure or --policy, then options of busbar-bench)
	@$(ENV); benches/local.sh $(ARGS)

kafka-conformance: busbar ## Kafka clients' test suites and Kafka's tools, against Busbar and Apache Kafka (ARGS: --help)
	@.ci/deps kafka
	@$(ENV); use_kafka_libraries; $(KAFKA)/conformance.py $(ARGS)

kafka-mirroring: programs ## MirrorMaker with the manual's configuration, from Kafka 2.8, 3.9 and 4, and from Busbar (ARGS: --help)
	@.ci/deps with python kafka kcat
	@$(ENV); $(KAFKA)/conformance.py --suite mirroring --busbar "$$CARGO_TARGET_DIR/quick/busbar" $(ARGS)

kafka-chaos: ## 30 kills, partial partitions and a fault policy under load from librdkafka, judged by the checker (ARGS: other options of busbar-chaos)
	@$(RELEASE_ENV); .ci/deps kafka
	@$(RELEASE_ENV); use_kafka_libraries; lib=$$($(KAFKA)/install.py librdkafka-patched)/prefix/lib && export PKG_CONFIG_PATH="$$lib/pkgconfig:$$PKG_CONFIG_PATH" && \
	cargo build --release --locked $(PROGRAMS) --features busbar-chaos/kafka && \
	LD_LIBRARY_PATH="$$lib$${LD_LIBRARY_PATH:+:$$LD_LIBRARY_PATH}" "$$CARGO_TARGET_DIR/release/busbar-chaos" --target busbar-kafka \
		$(or $(ARGS),--kills 30 --minutes 3 --rate 2000 --fault-policy)

kafka-bench: tools busbar ## Kafka's own performance tests, against Busbar and Apache Kafka (ARGS: --help)
	@$(ENV); benches/compare.sh --rows kafka-tools --rounds 5 --jvm-passes 2 --base-port 19400 \
		--out "$$CARGO_TARGET_DIR/kafka-bench" $(ARGS)

queue-chaos: tools programs ## 30 kills under 100 workers of three protocols on one queue, with a judged history (ARGS: --help)
	@$(ENV); BUSBAR="$$CARGO_TARGET_DIR/quick/busbar" BUSBAR_BENCH="$$CARGO_TARGET_DIR/quick/busbar-bench" \
		BUSBAR_CHECKER="$$CARGO_TARGET_DIR/quick/busbar-checker" BUSBAR_CHAOS="$$CARGO_TARGET_DIR/quick/busbar-chaos" \
		PYTHONPATH=tests/kafka:benches/compare busbar-python -Bu tests/chaos/queues/kills.py $(ARGS)

queue-bench: tools build ## a queue with slow workers, against Kafka's share groups, and its memory (ARGS: --help)
	@$(ENV); PYTHONPATH=tests/kafka busbar-python -Bu benches/compare/queues.py $(ARGS)

kubernetes: programs release-programs ## the Helm chart under load, on Kubernetes' control plane with real brokers (ARGS: --help)
	@.ci/deps kubernetes
	@$(ENV); PYTHONPATH=tests/kafka busbar-python -Bu tests/kubernetes/lane.py $(ARGS)

soak: tools build programs ## HOURS=8 of simulated and real clusters under faults, then the other long tests; writes soak.md
	@$(ENV); tests/soak.sh $(or $(HOURS),8)

fuzz: ## libFuzzer on decoders and the log's recovery, SECONDS=60 each (TARGETS: only these)
	@$(ENV); tests/fuzz/run.sh $(or $(SECONDS),60) $(TARGETS)

image: busbar ## the container image busbar:dev, with the busbar and busbar-bench built here
	$(BUILD_BENCH)
	@$(ENV); docker/image.sh

screenshot: tools programs ## docs/console.png, from a local cluster with traffic
	@$(ENV); BUSBAR_PROGRAM="$$CARGO_TARGET_DIR/quick/busbar" busbar-node tests/console/screenshot.js

clean: ## remove what cargo built for Busbar; RocksDB and the other dependencies stay
	$(CARGO) clean --workspace
	$(CARGO) clean --profile quick --workspace
	$(CARGO) clean --release --workspace
