# Entry points for developers and CI. Run `make` to list them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

export CARGO_TARGET_DIR ?= $(CURDIR)/target
override CARGO_TARGET_DIR := $(abspath $(CARGO_TARGET_DIR))

CACHE := $(shell .ci/cache path)
PROGRAMS := $(CACHE)/programs

# .ci/setup installs Node.js here if the system's is missing or too old.
export PATH := $(PROGRAMS)/node/bin:$(PATH)

# All packs share one target directory, so their dependencies are compiled once.
export FOREBAY_GUEST_TARGET_DIR ?= $(CACHE)/guests

# With TESTS=all, a missing program is an error, instead of a reason to skip its tests.
export TESTS ?=

PREFIX ?= $(HOME)/.local
export MINUTES ?= 10
# These are taken only from the command line, because they could mean something else in the environment.
NAME :=
NAMES :=
ONLY :=
export JOBS :=
export TRACE :=

FOREBAY := $(CARGO_TARGET_DIR)/debug/forebay
PACKS := $(CARGO_TARGET_DIR)/packs
SITE := $(CARGO_TARGET_DIR)/site

# $(call has,PROGRAM) succeeds if the program is installed. Otherwise it says what is skipped, unless TESTS forbids that.
has = { command -v $(1) >/dev/null || { echo "*** SKIPPED: $(1) is not installed"; [ "$$TESTS" != all ] || exit 1; false; }; }

# $(call provides,GROUP) does the same for a group of .ci/setup, after trying to install it.
provides = { .ci/setup $(1); .ci/setup --check $(1) || { echo "*** SKIPPED: $@, which needs $(1)"; [ "$$TESTS" != all ] || exit 1; false; }; }

# Each step has the machine to itself.
.NOTPARALLEL:

.PHONY: help
help:
	@awk -F ':.*## ' '/^### / { print substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' Makefile

### Everyday work

.PHONY: demo
demo: build ## Send webhooks through a host, kill it and watch it recover (STAY=1 keeps it running)
	@$(FOREBAY) demo $(if $(STAY),--stay)

.PHONY: example
example: build ## Run the example application, with a host, PostgreSQL and Gitea
	@.ci/setup example
	@PATH="$(CARGO_TARGET_DIR)/debug:$$PATH:$(PROGRAMS)/gitea/bin" npm start --silent --prefix guest-examples/issue-board

# This package has no examples. Asking for them turns on the test features as `cargo test` does, so that it reuses
# everything that is compiled here.
.PHONY: build
build: ## Build a debug binary
	@.ci/setup debug
	cargo build --locked --package forebay --bin forebay --examples
	@.ci/cache save

# .ci/test defines the tiers. With ONLY, they run nothing but the matching tests.
.PHONY: test
test: ## Run the tests that need no database server or browser (ONLY=TEXT selects tests by name)
ifdef ONLY
	@.ci/test --only '$(ONLY)' quick
else
	@.ci/setup debug packs node nextest downloads
	@$(MAKE) build
	@# The SDKs' tests use only one core.
	@.ci/beside test-quick test-sdk
endif

CHECK := test lint docs doctests test-ci test-tutorial check-binaries
TEST_ALL := $(CHECK) test-extended test-residency test-faults test-crates rustdoc test-deploy test-packages

.PHONY: check
check: ## Run what CI runs: also the lints, PostgreSQL, MariaDB, the console, the tutorial and the built files
	@$(if $(ONLY),.ci/test --only '$(ONLY)' check,.ci/steps $(CHECK))

.PHONY: test-all
test-all: ## Run every test
	@$(if $(ONLY),.ci/test --only '$(ONLY)' all,.ci/steps $(TEST_ALL))

# The Rust tests of the first tier, those that the second adds, and those that the third adds.
.PHONY: test-quick test-ci test-extended
test-quick:
	@.ci/test quick
test-ci:
	@.ci/test --after quick check
test-extended:
	@.ci/test --after check all

# A `TestHost` in Rust runs the `forebay` on the PATH.
test-sdk: export PATH := $(CURDIR)/tests/testkit/prebuilt:$(PATH)
test-crates: export PATH := $(CARGO_TARGET_DIR)/debug:$(PATH)

.PHONY: test-sdk
test-sdk: build ## Test the Rust and TypeScript SDKs
	@.ci/setup packs node downloads
	cargo build --locked --quiet --package forebay-builder --example test-packs
	cd guest-examples && ../.ci/loopback cargo test --locked --workspace --quiet --target-dir $(FOREBAY_GUEST_TARGET_DIR)
	@if $(call provides,node); then .ci/loopback sdk/typescript/test/run; fi

.PHONY: test-crates
test-crates: build ## Use common crates and API clients in Rust packs
	@.ci/setup packs all_downloads
	for pack in tests/packs/crates tests/packs/refund-bot-rust; do .ci/loopback forebay pack test $$pack; done

# For the level of optimization, see `forebay` in tests/e2e/support/programs.rs.
.PHONY: test-tutorial
test-tutorial: build ## Follow the tutorial and the guides as a reader would, and compile all examples in the docs
	@if $(call provides,packs node tutorial programs); then .ci/setup downloads; \
	  CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_LTO=off \
	  .ci/loopback node --test --test-reporter spec tests/docs/docs.test.js; fi

.PHONY: test-residency
test-residency: ## Repeat the flow suites with runs that are replayed after every wait, and after half of them
	@RESIDENCY=never .ci/test residency
	@RESIDENCY=random .ci/test residency

# One engine at a time, because two cores cannot keep up with more unoptimized hosts.
.PHONY: test-faults
test-faults: ENGINES ?= sqlite mariadb oceanbase patroni mariadb-replication galera
test-faults: ## Inject each kind of fault of the chaos campaign at least once (ENGINES='postgres patroni')
	@.ci/setup debug packs node postgres mariadb galera patroni $(filter oceanbase,$(ENGINES))
	@tests/chaos/run build
	@for engine in $(ENGINES); do \
	  ENGINES=$$engine WITH_OCEANBASE=$$([ $$engine != oceanbase ] || echo 1) .ci/loopback tests/chaos/run short; done

.PHONY: test-deploy
test-deploy: build ## Follow the deployment guide under systemd, Docker and Compose, in namespaces (needs root)
	@if $(call provides,containers); then .ci/setup packs; .ci/build-packs checkout; tests/deploy/run; fi

.PHONY: test-packages
test-packages: dist ## Follow the tutorial with the packages of a release build, without Rust
	@.ci/setup registry
	tests/deploy/packages/run $(CARGO_TARGET_DIR)/dist

.PHONY: doctests
doctests:
	@.ci/setup debug downloads
	.ci/loopback cargo test --locked --workspace --doc --quiet

.PHONY: rustdoc
rustdoc:
	RUSTDOCFLAGS='--deny warnings' cargo doc --locked --workspace --no-deps --document-private-items

.PHONY: tidy
tidy: ## Check the documents, the source's conventions and the recorded releases
	@.ci/setup debug
	cargo test --locked --package forebay-tidy -- --quiet --nocapture

.PHONY: fmt
fmt: ## Format the code
	cargo fmt --all
	cd guest-examples && cargo fmt --all
	cd sdk/engine && cargo fmt

lint advisories: export PATH := $(PROGRAMS)/workflow-tools/bin:$(PROGRAMS)/deny/bin:$(PATH)
DENY = cargo-deny --locked --manifest-path $(1) check --config deny.toml

.PHONY: lint
lint: ## Check formatting, lints, the console's types, scripts and licences
	@.ci/setup debug lint
	cargo fmt --all --check
	cd guest-examples && cargo fmt --all --check
	cd sdk/engine && cargo fmt --check
	cargo clippy --locked --workspace --all-targets -- --deny warnings
	@# Every other build of CI has the features that tests turn on, unlike `cargo install` and a release.
	cargo clippy --locked --package forebay -- --deny warnings
	@.ci/cache save
	cd guest-examples && cargo clippy --locked --workspace --all-targets --target-dir $(FOREBAY_GUEST_TARGET_DIR) -- --deny warnings
	@if $(call has,npm); then cd tests/tidy/console && npm ci --ignore-scripts --no-audit --no-fund && npm test; fi
	@if $(call has,actionlint); then actionlint .github/workflows/*.yml; fi
	@if $(call has,shellcheck); then shellcheck --severity warning .ci/* $$(git grep -lE '^#!.*bash' -- ':!*.*'); fi
	@if $(call has,cargo-deny); then $(call DENY,Cargo.toml) licenses bans sources; \
	  for guest in guest-examples sdk/engine; do $(call DENY,$$guest/Cargo.toml) --allow license-not-encountered \
	    --allow license-exception-not-encountered licenses bans sources; done; fi

.PHONY: docs
docs: export PATH := $(PROGRAMS)/docs-tools/bin:$(PATH)
docs: ## Build the documentation site in target/site, and check its links
	@.ci/setup docs
	@if $(call has,mdbook); then mdbook build docs/site --dest-dir $(SITE); \
	  lychee --offline --include-fragments --no-progress --root-dir $(SITE) $(SITE); echo "Open $(SITE)/index.html"; fi

.PHONY: install
install: release ## Install a release binary into PREFIX/bin (PREFIX=~/.local)
	mkdir -p $(DESTDIR)$(PREFIX)/bin
	install $(CARGO_TARGET_DIR)/release/forebay $(DESTDIR)$(PREFIX)/bin/forebay

### Long runs

.PHONY: simulate
simulate: ## Run a host in a deterministic simulation: one seed (SEED=..), or many on all cores (MINUTES=10)
	@.ci/setup debug packs
	@tests/chaos/run simulate

.PHONY: campaign
campaign: ## Search for rare faults for a given time (NAME=chaos MINUTES=10; without NAME, list the campaigns)
	@tests/campaign $(NAME)

.PHONY: bench
bench: ## Run the benchmarks (NAME=peers, breadth, sync, scale-out, edit-loop or old-snapshot runs those instead)
	@tests/bench/run $(NAME)

.PHONY: test-database
test-database: export TEST_DATABASE_URL = $(value URL)
test-database: ## Run the database suites against your own server (URL=..)
	@[ -n "$$TEST_DATABASE_URL" ] || { echo "usage: make test-database URL=postgres://user:password@host/database" >&2; exit 2; }
	@JOBS=$${JOBS:-2} .ci/test long 'test(/::on_external$$/)'

### Releases and built files

# With the whole workspace, the benchmarks would turn on test features.
.PHONY: release
release: ## Build a release binary
	@.ci/setup release
	cargo build --locked --release --package forebay

.PHONY: dist
dist: ## Package a release binary in target/dist, as an archive and for npm
	@.ci/setup build dist
	@$(MAKE) release
	node host/deploy/dist/package.mjs $(CARGO_TARGET_DIR)/release/forebay $(CARGO_TARGET_DIR)/dist

.PHONY: advisories
advisories: ## Check the crates against RustSec's advisories and the npm packages against npm's (needs the network)
	@.ci/setup deny node
	$(call DENY,Cargo.toml) advisories
	$(call DENY,guest-examples/Cargo.toml) --allow advisory-not-detected advisories
	$(call DENY,sdk/engine/Cargo.toml) --allow advisory-not-detected advisories
	for directory in sdk/runtime sdk/typescript host/builder/src/typescript; do \
	  npm audit --prefix $$directory --package-lock-only --include dev; done

.PHONY: freeze
freeze: export MYSQLDUMP ?= $(PROGRAMS)/mysql-client/bin/mysqldump
freeze: ## Record the interfaces, packs and databases in tests/data/releases (NAME=0.1.0-LABEL)
	@.ci/setup debug packs node postgres mariadb mysql freeze
	FREEZE='$(NAME)' cargo test --locked --workspace --test e2e releases::record::

.PHONY: packs
packs: build ## Build example or test packs in target/packs (NAMES='hello ts-hello')
	@.ci/setup packs node
	@.ci/build-packs $(NAMES)

.PHONY: binaries
binaries: build ## Rebuild the checked-in JavaScript engine and the demo's pack with the pinned compilers
	@.ci/setup binaries
	@.ci/binaries update

.PHONY: check-binaries
check-binaries: build ## Check that those two files are what their sources compile to
	@.ci/setup binaries
	@.ci/binaries check
