# `make help` lists the targets that have a description after ##.

# Exported, so that cargo and the scripts agree on where the binaries are.
export CARGO_TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CARGO_BUILD_TARGET_DIR),target)
DEBUG := "$(CARGO_TARGET_DIR)/debug/menzil"
QUICK := "$(CARGO_TARGET_DIR)/quick/menzil"
BIN := "$(CARGO_TARGET_DIR)/release/menzil"
LTO := "$(CARGO_TARGET_DIR)/lto/menzil"

# Nothing stays in memory and everything on disk is small, so that small tests reach the code for large backlogs.
TINY_SETTINGS := body_cache_bytes=0;index_page_entries=4;index_bytes_max=0;segment_bytes=65536
TINY := $(addprefix --again ,$(subst ;, ,$(TINY_SETTINGS)))

# Wire suites that run at once. Most of their time is spent waiting.
JOBS ?= 5
WIRE := tests/interop/run --broker menzil --jobs $(JOBS)
# `make soak` runs 100 rounds of each kill loop, and all of the clients' tests over TLS.
SHORT_WIRE := SHORT_TESTS=1 MQTT_KILL9_ROUNDS=10 INGEST_KILL9_ROUNDS=5 $(WIRE)

# Every debug build selects the same packages and features, so that cargo compiles them once.
TEST := cargo test --workspace --all-features --locked

.PHONY: run cluster quick build lto dist deb help test test-all check wire debug test-build test-clients
.PHONY: unit wire-ordinary lint lint-python unit-system wire-system backends instructions conformance docs console-check console-test interop
.PHONY: soak soak-random soak-tiny soak-tests soak-backends soak-console soak-client differential
.PHONY: bench bench-streams bench-client bench-cluster bench-amqp1 bench-series bench-shovel bench-stomp bench-failover bench-documents

## Build and run

run: quick ## Build and start a broker
	$(QUICK) server

cluster: ## Start three nodes on loopback, with their data in ./cluster-data
	@scripts/prerequisites test
	@$(MAKE) --no-print-directory quick
	scripts/local-cluster $(QUICK)

# With `nice`, because `make test-all` runs tests beside it.
quick: ## Build target/quick/menzil, in which only the path of a message is optimised
	@scripts/prerequisites build
	nice -n 10 cargo build --profile quick --locked -p menzil

build: ## Build target/release/menzil, as `cargo install` does
	@scripts/prerequisites build
	cargo build --release --locked -p menzil

lto: ## Build target/lto/menzil, for benchmarks and profiling
	@scripts/prerequisites build
	cargo build --profile lto --locked -p menzil

# PLATFORMS=host, or a name such as linux-aarch64, builds for one platform.
# PGO= leaves out profile-guided optimisation, which compiles this machine's platform twice.
PGO ?= --pgo
dist: ## Build every package of a release in target/dist
	@scripts/prerequisites test
	packaging/compile $(PGO) $(PLATFORMS)
	packaging/pack $(PLATFORMS)

deb: ## Build this machine's Debian package in target/debian
	@scripts/prerequisites test
	packaging/compile host
	packaging/pack host --format deb --output "$(CARGO_TARGET_DIR)/debian"

help: ## Show this list
	@awk -F ':.*## ' '/^## / { print gap substr($$0, 4); gap = "\n" } /^[a-z].*:.*## / { printf "  %-16s %s\n", $$1, $$2 }' Makefile

## Test

test: ## Run the Rust tests and the ordinary wire suites, without root
	@scripts/prerequisites test
	@scripts/stages test-build + test-clients then wire-ordinary + unit
	@echo 'To run the linters and the system suites too, run `make test-all` as root.'

# `quick` and `lint` take the processor time that the tests beside them leave.
# `instructions` runs alone, because other load raises its counts by up to 4 %.
test-all: ## Run `make test`, the linters and the system suites, as root; CI runs this
	@scripts/prerequisites test-all
	@scripts/stages test unit-system backends + quick lint-python then instructions \
	  then conformance docs wire-system console-test + console-check lint

check: ## Run the linters and the Rust tests
	@scripts/prerequisites check
	@scripts/stages lint-python lint unit

ifneq ($(filter wire,$(MAKECMDGOALS)),)
$(if $(ONLY),,$(error name a suite with ONLY=cases-NAME; `tests/interop/run --list` shows them))
endif
wire: test-clients debug ## Rebuild, and run one wire suite (ONLY=cases-NAME) or one subject (ONLY=mqtt/)
	$(SHORT_WIRE) --binary $(DEBUG) --only $(ONLY)

debug: ## Build target/debug/menzil, which the tests use
	@scripts/prerequisites build
	$(TEST) --test explain --no-run

## Stages of `make test`

test-build: ## The build of the broker and the Rust tests
	@scripts/prerequisites build
	$(TEST) --no-run

test-clients: ## The installation of the Python clients
	@scripts/prerequisites python
	python3 tests/interop/install.py python

unit: ## The Rust tests
	@scripts/prerequisites build
	$(TEST) --no-fail-fast --quiet

wire-ordinary: test-clients debug ## The wire suites in tests/interop/suites/ordinary
	$(SHORT_WIRE) --binary $(DEBUG) --tier ordinary --skips none

## Further stages of `make test-all`

lint: ## Formatting, Clippy, crate layers and licences
	nice -n 19 scripts/checks/lint

lint-python: ## ruff and mypy
	scripts/checks/lint-python

unit-system: ## The Rust tests that need PostgreSQL or downloaded data
	python3 tests/interop/install.py mqtt-sequences
	$(TEST) --no-fail-fast --quiet --tests -- --ignored system::

wire-system: test-clients quick ## All other wire suites
	$(SHORT_WIRE) --binary $(QUICK) --tier system

interop: wire-ordinary wire-system

# Only the debug binary has the optional features. `make soak` runs the test that takes minutes.
LONG_BACKEND_TEST := test_a_stop_waits_as_long_as_virtual_hosts_move
backends: test-clients debug ## LDAP and HTTP authentication, and OTLP
	PYTEST_ADDOPTS="-k 'not $(LONG_BACKEND_TEST)'" \
	  $(WIRE) --binary $(DEBUG) --skips none --only cases-auth_backends cases-log cases-expired_cas \
	  cases-backend_waits cases-shared_queue_access cases-trace_owners

instructions: quick ## Instructions per message, against the baseline
	scripts/checks/instructions --build quick --binary $(QUICK)

conformance: quick ## Eclipse Mosquitto's packet sequences
	tests/conformance/sequences --binary $(QUICK)

docs: quick ## The manual's links and examples
	scripts/checks/docs links
	scripts/checks/docs examples --binary $(QUICK)

console-check: quick ## The console's linters, and that its bundle is current
	scripts/console check $(QUICK)

console-test: quick ## The console in a browser
	JOBS=3 scripts/console test $(QUICK) --grep-invert @soak

## Long tests

soak: ## Run the six stages below, as root
	@scripts/prerequisites soak
	@scripts/stages soak-random soak-tiny soak-tests soak-console soak-client soak-backends

soak-random: ## Random seeds, fuzzing and long kill loops
	scripts/soak

soak-tiny: test-clients build ## The wire suites with tiny storage settings
	MENZIL_TEST_SETTINGS="$(TINY_SETTINGS)" $(TEST) --test process
	$(WIRE) --binary $(BIN) $(TINY)

soak-tests: build debug lto ## The full-size tests in tests/soak
	scripts/checks/instructions --build release --binary $(BIN)
	BENCH_BINARY=$(LTO) DEBUG_BINARY=$(DEBUG) scripts/soak-tests $(BIN)

soak-console: build ## The console's long tests
	scripts/console test $(BIN) --grep @soak

soak-client: debug ## The client library against RabbitMQ
	CLIENT_BROKER=rabbitmq $(TEST) --test client -- --include-ignored --test-threads=2

soak-backends: test-clients debug ## A stop that moves many virtual hosts
	$(WIRE) --binary $(DEBUG) --skips none --only cases-backend_waits --test $(LONG_BACKEND_TEST)

differential: build ## Compare the answers with those of RabbitMQ and mosquitto
	BIN=$(BIN) scripts/differential
	tests/differential/mqtt/differential --binary $(BIN)
	tests/differential/stomp/differential --binary $(BIN)
	tests/differential/fields/compare --binary $(BIN)

## Benchmarks

# OTHER names running brokers to compare with, such as OTHER='LavinMQ=amqp://localhost:5673'.
# BEFORE is a commit or a binary. The cluster comes last, because a missed target fails it.
BEFORE ?= 9576dd49
bench: lto ## Measure Menzil and its peers, and rewrite the figures in the manual
	scripts/bench --before $(BEFORE) $(foreach broker,$(OTHER),--other '$(broker)')
	$(MAKE) bench-documents bench-amqp1 bench-stomp bench-shovel bench-series
	$(MAKE) bench-cluster

bench-streams: lto ## Streams
	scripts/bench streams --before $(BEFORE)

bench-client: quick ## The client library
	scripts/bench client

bench-failover: lto ## Changes of leader
	scripts/bench failover

bench-documents: ## Collections
	@scripts/prerequisites test
	cargo build --profile lto --locked -p menzil -p menzil-documents --bins --example bare_insert
	scripts/bench documents --build lto --write

bench-cluster: ## A cluster
bench-amqp1: ## AMQP 1.0
bench-series: ## Series
bench-shovel: ## Shovels
bench-stomp: ## STOMP
bench-cluster bench-amqp1 bench-series bench-shovel bench-stomp: lto
	scripts/bench $(@:bench-%=%) --write
