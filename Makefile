# `make run` builds and starts a broker. `make check` is the quick check, and `make test` is what CI runs.
BIN := target/release/menzil
QUICK := target/quick/menzil

# Nothing stays in memory and everything on disk is small, so that small tests reach the code for large backlogs.
TINY_SETTINGS := body_cache_bytes=0;index_page_entries=4;index_bytes_max=0;segment_bytes=65536
TINY := $(addprefix --again ,$(subst ;, ,$(TINY_SETTINGS)))

# Wire-level suites that run at once. Most of their time is spent waiting.
JOBS ?= 5
WIRE := tests/interop/run --broker menzil --jobs $(JOBS)

# Every debug build selects the same packages, features and profile, so that cargo compiles them once.
export CARGO_PROFILE_DEV_DEBUG ?= 0
TEST := cargo test --workspace --all-features --locked

.PHONY: run quick build dist deb check test lint lint-python unit debug wire interop instructions conformance backends docs
.PHONY: console-check console-test bench bench-client bench-documents differential soak soak-random soak-tests
.PHONY: soak-backends soak-tiny soak-client soak-console bench-cluster bench-failover bench-streams bench-amqp1 bench-stomp bench-shovel bench-series cluster

run: quick
	$(QUICK) server

# Three nodes on loopback, with their data in ./cluster-data.
cluster: quick
	scripts/local-cluster $(QUICK)

# With `nice`, because `make test` runs the Rust tests beside it.
quick:
	nice -n 10 cargo build --profile quick --locked -p menzil

build:
	cargo build --release --locked -p menzil

# Every package of a release, in target/dist. PLATFORMS=host, or a name such as linux-aarch64, builds for one platform.
# PGO= leaves out profile-guided optimisation, which compiles this machine's platform twice.
PGO ?= --pgo
dist:
	packaging/compile $(PGO) $(PLATFORMS)
	packaging/pack $(PLATFORMS)

deb:
	packaging/compile host
	packaging/pack host --format deb --output $(or $(CARGO_TARGET_DIR),target)/debian

check:
	scripts/prerequisites check
	scripts/stages lint-python lint unit

# The stages of the two builds run side by side. `lint` takes the processor time that the others leave,
# above all `interop`, which mostly waits.
test:
	scripts/prerequisites test
	CARGO_INCREMENTAL=0 scripts/stages lint-python quick instructions conformance docs console-check interop console-test \
	  + unit backends lint

lint:
	nice -n 19 scripts/lint

lint-python:
	scripts/lint-python

# `make soak` runs every seed, and each property test's own number of cases with a random seed.
unit:
	python3 tests/interop/install.py mqtt-sequences
	SHORT_TESTS=1 PROPTEST_CASES=32 PROPTEST_RNG_SEED=1 $(TEST) --no-fail-fast

debug:
	$(TEST) --test explain --no-run

# The edit loop: `make wire ONLY=cases-NAME` rebuilds the debug binary and runs those suites.
wire: debug
	$(WIRE) --binary target/debug/menzil --only $(ONLY)

# `make soak` runs 100 rounds of each kill loop, and all of the clients' tests over TLS.
interop: quick
	SHORT_TESTS=1 MQTT_KILL9_ROUNDS=10 INGEST_KILL9_ROUNDS=5 $(WIRE) --binary $(QUICK)

instructions: quick
	scripts/instructions --build quick

conformance: quick
	tests/conformance/sequences --binary $(QUICK)

docs: quick
	scripts/check-docs links
	scripts/check-docs examples --binary $(QUICK)

console-check: quick
	scripts/console check $(QUICK)

console-test: quick
	JOBS=3 scripts/console test $(QUICK) --grep-invert @soak

# The optional features, which only the debug binary has. `make soak` runs the test that takes minutes.
LONG_BACKEND_TEST := test_a_stop_waits_as_long_as_virtual_hosts_move
backends: debug
	PYTEST_ADDOPTS="-k 'not $(LONG_BACKEND_TEST)'" \
	  $(WIRE) --binary target/debug/menzil --skips none --only cases-auth_backends cases-log cases-expired_cas \
	  cases-backend_waits cases-shared_queue_access cases-trace_owners

# OTHER names running brokers to compare with, such as OTHER='LavinMQ=amqp://localhost:5673'.
# BEFORE is a commit or a binary. The cluster comes last, because a missed target fails it.
BEFORE ?= 9576dd49
bench: build
	scripts/bench --before $(BEFORE) $(foreach broker,$(OTHER),--other '$(broker)')
	$(MAKE) bench-documents bench-amqp1 bench-stomp bench-shovel bench-series
	$(MAKE) bench-cluster

bench-streams: build
	scripts/bench streams --before $(BEFORE)

bench-client: quick
	scripts/bench client

bench-cluster bench-amqp1 bench-series bench-shovel bench-stomp: build
	scripts/bench $(@:bench-%=%) --write

bench-failover: build
	scripts/bench failover

bench-documents:
	cargo build --release --locked -p menzil -p menzil-documents --bins --example bare_insert
	scripts/bench documents --build release --write

soak:
	scripts/prerequisites test
	scripts/stages soak-random soak-tiny soak-tests soak-console soak-client soak-backends

soak-random:
	scripts/soak

soak-tiny: build
	MENZIL_TEST_SETTINGS="$(TINY_SETTINGS)" $(TEST) --test process
	$(WIRE) --binary $(BIN) $(TINY)

soak-tests: build
	scripts/instructions --build release
	scripts/soak-tests $(BIN)

soak-backends: debug
	$(WIRE) --binary target/debug/menzil --skips none --only cases-backend_waits --test $(LONG_BACKEND_TEST)

soak-console: build
	scripts/console test $(BIN) --grep @soak

# The client library's tests, against RabbitMQ instead of Menzil.
soak-client:
	CLIENT_BROKER=rabbitmq $(TEST) --test client -- --test-threads=2

differential: build
	scripts/differential
	tests/differential/mqtt/differential --binary $(BIN)
	tests/differential/stomp/differential --binary $(BIN)
