# The two that matter: `make run` and `make test`. CI runs the second on a clean clone.
BIN := target/release/menzil

# Nothing stays in memory and everything on disk is small: what only happens at scale happens at once.
TINY_SETTINGS := body_cache_bytes=0;index_page_entries=4;index_bytes_max=0;segment_bytes=65536
TINY := $(addprefix --again ,$(subst ;, ,$(TINY_SETTINGS)))

# Wire-level suites that run at once. Most of their time is spent waiting.
JOBS ?= 3

PROCESS_TESTS := cargo test --all-features --locked -p menzil --test process

.PHONY: run build deb test lint lint-python unit interop instructions conformance backends bench differential
.PHONY: soak soak-random soak-tests

run: build
	$(BIN) server

build:
	cargo build --release --locked -p menzil

deb: build
	packaging/deb

test:
	scripts/stages lint-python lint unit backends build conformance instructions interop

lint:
	scripts/lint

lint-python:
	scripts/lint-python

unit:
	python3 tests/interop/install.py mqtt-sequences
	cargo test --workspace --all-features --locked --no-fail-fast
	MENZIL_TEST_SETTINGS="$(TINY_SETTINGS)" $(PROCESS_TESTS)

interop: build
	tests/interop/run --broker menzil --binary $(BIN) --jobs $(JOBS) $(TINY)

instructions: build
	scripts/instructions --binary $(BIN)

conformance: build
	tests/conformance/sequences --binary $(BIN)

# What is behind features. The binary is built as `unit` builds it, so after that nothing is compiled.
backends:
	$(PROCESS_TESTS) --no-run
	tests/interop/run --broker menzil --binary target/debug/menzil --jobs $(JOBS) --skips none \
		--only cases-auth_backends cases-log

bench: build
	scripts/bench

soak:
	scripts/stages soak-random soak-tests

soak-random:
	scripts/soak

soak-tests: build
	scripts/soak-tests $(BIN)

differential: build
	scripts/differential
	tests/differential/mqtt/differential --binary $(BIN)
