# Entry points for developers and CI. Run `make` to list them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

export CARGO_TARGET_DIR ?= $(CURDIR)/target
override CARGO_TARGET_DIR := $(abspath $(CARGO_TARGET_DIR))

# All packs share one target directory, so their dependencies are compiled once.
export FOREBAY_GUEST_TARGET_DIR ?= $(CARGO_TARGET_DIR)/guests

# .ci/setup installs Gitea here unless it is on the PATH.
GITEA ?= $(shell command -v gitea || echo $(CARGO_TARGET_DIR)/gitea/bin/gitea)
export GITEA := $(GITEA)

# .ci/setup installs MySQL here. The `mysqld` on the PATH is usually MariaDB.
export MYSQLD ?= $(CARGO_TARGET_DIR)/mysql/bin/mysqld

# .ci/setup installs these in Python environments.
export MOTO_SERVER ?= $(CARGO_TARGET_DIR)/api-servers/moto/bin/moto_server
export SCHEMATHESIS ?= $(CARGO_TARGET_DIR)/schemathesis/bin/schemathesis

# With TESTS=all, a test fails instead of being skipped when a program that it needs is missing.
export TESTS ?=

# host/rocksdb-unity supports only Linux.
ifneq ($(shell uname),Linux)
export ROCKSDB_COMPILE ?= 1
endif

PREFIX ?= $(HOME)/.local
SECONDS ?= 10

FOREBAY := $(CARGO_TARGET_DIR)/debug/forebay
BENCH := $(CARGO_TARGET_DIR)/release/forebay-bench
PACKS := $(CARGO_TARGET_DIR)/packs
BENCH_FLOW := $(BENCH) flow --seconds $(SECONDS) --pack $(PACKS)/github.fpk
TEST_DOCS := node --test --test-reporter spec tests/docs/docs.test.js
DRIVER = $(FOREBAY)-chaos $(1) --pack $(PACKS)/ledger.fpk --output $(CARGO_TARGET_DIR)/$(2) $(if $(SEED),--seed $(SEED))
CHAOS := $(call DRIVER,run,chaos)
UPGRADE := $(call DRIVER,upgrade,upgrade) $(if $(ENGINES),--engines $(ENGINES)) $(if $(HOSTS),--hosts $(HOSTS))
GUEST_DIRS := $(patsubst %/Cargo.toml,%,$(wildcard guest-examples/*/Cargo.toml tests/packs/*/Cargo.toml))
GUESTS := $(notdir $(GUEST_DIRS))

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: setup
setup:
	@.ci/setup debug

# There are no examples. Asking for them selects the dependencies' features as `cargo test` does, so that it reuses
# everything that is compiled here.
.PHONY: build
build: setup ## Build a debug binary
	cargo build --locked --workspace --bin forebay --examples

# Every release build selects the whole workspace, so that the benchmarks measure the binary that is distributed.
.PHONY: release
release:
	@.ci/setup release
	cargo build --locked --release --workspace --bin forebay

.PHONY: install
install: release ## Install a release binary into PREFIX/bin (PREFIX=~/.local)
	mkdir -p $(DESTDIR)$(PREFIX)/bin
	install $(CARGO_TARGET_DIR)/release/forebay $(DESTDIR)$(PREFIX)/bin/forebay

.PHONY: dist-setup
dist-setup:
	@.ci/setup build dist

.PHONY: dist
dist: dist-setup release ## Package a release binary in target/dist, as an archive and for npm
	node host/deploy/dist/package.mjs $(CARGO_TARGET_DIR)/release/forebay $(CARGO_TARGET_DIR)/dist

.PHONY: packs-setup
packs-setup:
	@.ci/setup packs

.PHONY: $(GUESTS:%=pack-%)
$(GUESTS:%=pack-%): pack-%: build packs-setup
	@mkdir -p $(PACKS)
	@$(FOREBAY) pack build $(filter %/$*,$(GUEST_DIRS)) --output $(PACKS)/$*.fpk

.PHONY: guests
guests: $(GUESTS:%=pack-%) ## Build the example and test packs
	@for name in ts-hello approval twilio-call refund-bot crm-app; do .ci/js-guest $(FOREBAY) guest-examples/$$name $(PACKS)/$$name.fpk; done
	@for name in ts-scripted ts-clients; do .ci/js-guest $(FOREBAY) tests/packs/$$name $(PACKS)/$$name.fpk; done

.PHONY: demo
demo: build ## Send webhooks through a host, kill it and watch it recover (STAY=1 keeps it running)
	@$(FOREBAY) demo $(if $(STAY),--stay)

.PHONY: demo-pack
demo-pack: pack-checkout ## Rebuild the pack that `forebay demo` embeds, from guest-examples/checkout
	cp $(PACKS)/checkout.fpk host/cli/src/demo/checkout.fpk
	sha256sum < guest-examples/checkout/src/lib.rs | cut -d ' ' -f 1 > host/cli/src/demo/checkout.source.sha256

# Runs before `guests`, because the TypeScript pack needs Node.js.
.PHONY: test-setup
test-setup:
	@.ci/setup build rocksdb packs tests

.PHONY: test-duration
test-duration:
	@echo "The tests take about an hour on two cores, after the debug build."

.PHONY: test
test: test-duration test-setup guests ## Run all tests
	cargo test --locked --workspace --no-fail-fast
	cd guest-examples && cargo test --locked --workspace
	if [ -f $(PACKS)/ts-hello.fpk ]; then cd sdk/typescript && npm ci --ignore-scripts && npm run check; fi
	if [ -f $(PACKS)/ts-hello.fpk ]; then $(FOREBAY) pack test sdk/typescript/test; fi
	if [ -f $(PACKS)/ts-hello.fpk ]; then $(TEST_DOCS); fi

.PHONY: test-docs
test-docs: test-setup build ## Follow the tutorial and the guides that can be run, and compile the other examples
	$(TEST_DOCS)

.PHONY: test-database
test-database: export TEST_DATABASE_URL = $(value URL)
test-database: $(if $(value URL),pack-github pack-hostile) ## Run the database suites against your own server (URL=..)
	@[ -n "$$TEST_DATABASE_URL" ] || { echo "usage: make test-database URL=postgres://user:password@host/database" >&2; exit 2; }
	cargo test --locked --workspace --tests --features external-database --no-fail-fast -- --test-threads=2 ::on_external

.PHONY: test-gitea
test-gitea: test-setup guests ## Run the bot, the poller and vendors' clients against Gitea and other servers, with 80 kills
	FOREBAY_PULL_REQUESTS=20 FOREBAY_CLIENT_KILLS=40 cargo test --locked --workspace --test it -- --nocapture gitea::

.PHONY: test-dist
test-dist: dist ## Publish the packages to a local registry, and follow the tutorial with them
	@.ci/setup packs registry
	tests/dist/run $(CARGO_TARGET_DIR)/dist

.PHONY: fmt
fmt: ## Format the code
	cargo fmt --all
	cd guest-examples && cargo fmt --all

.PHONY: lint
lint: setup lint-console lint-workflows ## Check formatting, lints, types, workflows and API documentation
	@.ci/setup lint
	cargo fmt --all --check
	cd guest-examples && cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- --deny warnings
	cd guest-examples && cargo clippy --locked --workspace --all-targets -- --deny warnings
	RUSTDOCFLAGS='--deny warnings' cargo doc --locked --workspace --no-deps --document-private-items

.PHONY: lint-console
lint-console: setup ## Check the console's types against the OpenAPI description
	@.ci/setup node
	@if command -v node >/dev/null; then cd tests/console && npm ci --ignore-scripts --no-audit --no-fund && npm test; \
	else echo "*** without Node.js: the console's types are not checked"; [ "$$TESTS" != all ]; fi

lint-workflows deny advisories: export PATH := $(CARGO_TARGET_DIR)/workflow-tools/bin:$(CARGO_TARGET_DIR)/deny/bin:$(PATH)

.PHONY: lint-workflows
lint-workflows:
	@.ci/setup workflows
	actionlint .github/workflows/*.yml
	shellcheck --severity warning .ci/* host/deploy/dist/publish tests/dist/run

.PHONY: freeze
freeze: export MYSQLDUMP ?= $(CARGO_TARGET_DIR)/mysql-client/bin/mysqldump
freeze: test-setup guests ## Record this version's interfaces, packs and databases in tests/releases
	@.ci/setup freeze
	FREEZE=1 cargo test --locked --workspace --test it releases::record::

.PHONY: tidy
tidy: ## Check the documents, that every contract clause has a test, and the dependency rules
	cargo test --locked --workspace --test tidy

SITE := $(CARGO_TARGET_DIR)/site

.PHONY: docs
docs: export PATH := $(CARGO_TARGET_DIR)/docs-tools/bin:$(PATH)
docs: ## Build the documentation site in target/site, and check its links
	@.ci/setup docs
	mdbook build docs/site --dest-dir $(SITE)
	lychee --offline --include-fragments --no-progress --root-dir $(SITE) $(SITE)
	@echo "Open $(SITE)/index.html"

DENY = cargo-deny --locked --manifest-path $(1) check --config deny.toml

.PHONY: deny
deny: ## Check the licences and sources of the dependencies, and for banned crates
	@.ci/setup deny
	$(call DENY,Cargo.toml) licenses bans sources
	$(call DENY,guest-examples/Cargo.toml) --allow license-not-encountered --allow license-exception-not-encountered \
	  licenses bans sources
	@echo "*** security advisories were not checked: \`make advisories\` does that, and needs the internet"

.PHONY: advisories
advisories: ## Check the dependencies against RustSec's database, which this downloads
	@.ci/setup deny
	$(call DENY,Cargo.toml) advisories
	$(call DENY,guest-examples/Cargo.toml) --allow advisory-not-detected advisories

.PHONY: check
check: docs lint test chaos-short deny ## Run everything that CI runs

.PHONY: bench
bench: test-setup pack-github pack-hostile pack-steps pack-scripted ## Run the benchmarks (SECONDS=10 each; BASELINE=DIR compares with another build)
	cargo build --locked --release --workspace --bin forebay --bin forebay-bench
	@for bench in "intake --baseline" "intake" "slow-clients"; do \
	  $(BENCH) $$bench --seconds $(SECONDS) --pack $(PACKS)/github.fpk; done
	@for workload in "" --deliver "--keys 1 --events 5000" "--database mariadb" \
	  "--deliver --database mariadb --round-trip-ms 4.6"; do \
	  $(BENCH_FLOW) $$workload $(if $(BASELINE),--baseline $(BASELINE)); done
	@$(BENCH_FLOW) --deliver --database postgres --round-trip-ms 40 --tenants 64 --hosts 1,4
	@$(BENCH) waiting --pack $(PACKS)/steps.fpk
	@$(BENCH) runs --pack $(PACKS)/scripted.fpk
	@$(BENCH) drain --items 50000
	@$(BENCH) claim --rows 1000,20000
	@$(BENCH) tenants
	@$(BENCH) tenant-scale
	@$(BENCH) hostile --pack $(PACKS)/github.fpk
	@$(BENCH) timeline
	@$(BENCH) neighbours
	@$(FOREBAY) pack build guest-examples/ts-hello --output $(PACKS)/ts-hello.fpk
	@$(BENCH) guest --pack $(PACKS)/github.fpk --hostile $(PACKS)/hostile.fpk --js $(PACKS)/ts-hello.fpk --seconds $(SECONDS)

PEERS := tests/bench/peers
PEERS_REPORT := $(CARGO_TARGET_DIR)/peers.json

$(PEERS)/node_modules/.package-lock.json: $(PEERS)/package-lock.json
	cd $(PEERS) && npm ci --ignore-scripts --no-audit --no-fund

.PHONY: bench-peers
bench-peers: test-setup pack-steps $(PEERS)/node_modules/.package-lock.json ## Compare with Restate and DBOS (BASELINE=DIR adds another build; FLAGS='--rows idle'; RECORD=1 updates the docs)
	@$(FOREBAY) pack build tests/packs/ts-steps --output $(PACKS)/ts-steps.fpk
	cargo build --locked --release --workspace --bin forebay --bin forebay-bench
	@$(BENCH) peers --packs $(PACKS) $(if $(BASELINE),--baseline $(BASELINE)) $(FLAGS) $(if $(RECORD),--json > $(PEERS_REPORT))
	$(if $(RECORD),node tests/docs/comparison.js $(PEERS_REPORT))

.PHONY: bench-edit-loop
bench-edit-loop: ## Measure the time from saving a TypeScript file until `forebay dev` serves it
	cargo build --locked --release --workspace --bin forebay --bin forebay-bench
	@$(BENCH) edit-loop

.PHONY: bench-old-snapshot
bench-old-snapshot: test-setup pack-github ## Load PostgreSQL for ten minutes while a session holds a snapshot
	cargo build --locked --release --workspace --bin forebay --bin forebay-bench
	@$(BENCH) flow --pack $(PACKS)/github.fpk --deliver --database postgres --old-snapshot --seconds 600

.PHONY: chaos-driver
chaos-driver: pack-ledger
	@.ci/setup databases patroni
	cargo build --locked --workspace --bin forebay-chaos --examples

.PHONY: chaos
chaos: chaos-driver ## Run hosts under random faults and check the history (FAULTS=1000, SEED=.., ENGINES=..)
	cargo build --locked --release --workspace --bin forebay
	$(CHAOS) --binary $(CARGO_TARGET_DIR)/release/forebay $(if $(FAULTS),--faults $(FAULTS)) $(if $(ENGINES),--engines $(ENGINES))

# One engine at a time, because two cores cannot keep up with more unoptimized hosts.
.PHONY: chaos-short
chaos-short: chaos-driver ## Inject each kind of fault at least once, into the debug build
	for engine in sqlite mariadb patroni mariadb-replication galera; do \
	  $(CHAOS) --binary $(FOREBAY) --faults 1 --engines $$engine; done

.PHONY: chaos-bugs
chaos-bugs: chaos-driver ## Plant each bug of tests/chaos/bugs in a copy of the source, and expect the checker to find it (BUG=..)
	tests/chaos/plant-bugs $(CHAOS) --faults 300 --engines postgres

.PHONY: soak
soak: chaos-driver release ## Keep all features in use, and check that memory, descriptors and latency stay flat (MINUTES=60 LOAD=1)
	@.ci/setup node
	@$(FOREBAY) pack build tests/packs/ts-ledger --output $(PACKS)/ts-ledger.fpk
	$(call DRIVER,soak,soak) --binary $(CARGO_TARGET_DIR)/release/forebay --typescript-pack $(PACKS)/ts-ledger.fpk \
	  $(if $(MINUTES),--minutes $(MINUTES)) $(if $(LOAD),--load $(LOAD)) $(if $(ENGINES),--engines $(ENGINES))

.PHONY: upgrade
upgrade: chaos-driver ## Upgrade hosts under load to a patched next release, and roll back (PREVIOUS=BINARY upgrades to this checkout)
	$(if $(PREVIOUS),$(UPGRADE) --binary $(PREVIOUS) --next $(FOREBAY),tests/chaos/upgrade $(UPGRADE))

.PHONY: drr-long
drr-long: ## Check the fairness bounds on many random configurations (CONFIGURATIONS=100000)
	FOREBAY_DRR_CONFIGURATIONS=$(or $(CONFIGURATIONS),100000) cargo test --locked --package forebay-core lanes::

.PHONY: test-intl
test-intl: ## Compare the Intl of JavaScript packs with that of Node.js (CASES=20000 LOCALES=de-DE,fr-FR)
	mkdir -p target/intl && cp -R host/wasm/src/build/javascript/. target/intl
	cd target/intl && npm ci --ignore-scripts --no-audit --no-fund
	node tests/intl/matrix.js target/intl $(or $(CASES),20000) $(LOCALES)

.PHONY: recovery-long
recovery-long: test-setup pack-hostile ## Search a million events, and replay 10,000 dead ones
	FOREBAY_SEARCH_ROWS=1000000 FOREBAY_RECOVERY_EVENTS=10000 cargo test --locked --workspace -- \
	  search_pages_read events_dead_from_pack_bug

FLOW_SUITES := flows:: tooling:: examples:: batch_reads:: credentials:: gitea:: backup:: quotas:: tenants::

.PHONY: test-residency
test-residency: test-setup guests ## Run the flow suites with runs always resident, never resident and evicted at random
	for mode in always never random; do \
	  RESIDENCY=$$mode cargo test --locked --workspace --test it -- $(FLOW_SUITES); done

.PHONY: flows-long
flows-long: test-setup guests ## Kill a long loop (STEPS=30000) and the examples (KILLS=50), let many runs await a hanging API (RUNS=5000), and copy a file across kills (MB=500)
	FOREBAY_LOOP_STEPS=$(or $(STEPS),30000) FOREBAY_EXAMPLE_KILLS=$(or $(KILLS),50) FOREBAY_WAITING_RUNS=$(or $(RUNS),5000) \
	  FOREBAY_BLOB_MB=$(or $(MB),500) cargo test --locked --workspace --test it -- --test-threads 1 --show-output \
	  resident::long_loop resident::waiting_runs examples::kills blobs::large_file

.PHONY: cutover-long
cutover-long: test-setup pack-hostile ## Race two hosts and a legacy worker under faults (EVENTS=100000)
	FOREBAY_CUTOVER_EVENTS=$(or $(EVENTS),100000) cargo test --locked --workspace --test it -- \
	  --test-threads 1 --nocapture finalized_by_one_side

.PHONY: cluster-long
cluster-long: test-setup pack-github pack-hostile ## Run the full sequence of cluster faults on every database server
	FOREBAY_CLUSTER_LONG=1 cargo test --locked --workspace --test it cluster::
	FOREBAY_CLUSTER_LONG=1 cargo test --locked --workspace --test it failover::

.PHONY: power-loss
power-loss: pack-github pack-hostile pack-ledger ## Cut the power under a host on SQLite, eight times per round (ROUNDS=50)
	FOREBAY_POWER_ROUNDS=$(or $(ROUNDS),50) cargo test --locked --workspace --test it -- --nocapture power_loss::

.PHONY: schemathesis
schemathesis: test-setup pack-github pack-hostile ## Check the API with random requests (EXAMPLES=100 per operation)
	SCHEMATHESIS_FLAGS='--max-examples $(or $(EXAMPLES),100)' cargo test --locked --workspace --test it -- \
	  --nocapture schemathesis::

FUZZ_TARGETS ?= signatures intake packs urls responses decoding oauth sigv4

.PHONY: fuzz
fuzz: $(FUZZ_TARGETS:%=fuzz-%) ## Fuzz the parsers of untrusted input (FUZZ_SECONDS=600 each; FUZZ_TARGETS=urls selects; -j2 runs two at once)

.PHONY: $(FUZZ_TARGETS:%=fuzz-%)
$(FUZZ_TARGETS:%=fuzz-%): fuzz-%: fuzzer
	@tests/fuzz/run $(CARGO_TARGET_DIR)/release/forebay-fuzz $(CARGO_TARGET_DIR)/fuzz $* $(or $(FUZZ_SECONDS),600)

# With --workspace, the dependencies have the features of the other release builds, and are not compiled again.
.PHONY: fuzzer
fuzzer:
	@.ci/setup build
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/tests/fuzz/instrument \
	  cargo build --locked --release --workspace --features forebay-fuzz/libfuzzer --bin forebay-fuzz
