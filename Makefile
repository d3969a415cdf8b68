# Entry points for developers and CI. Run `make` to list them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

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

PREFIX ?= $(HOME)/.local
export MINUTES ?= 10
# These are taken only from the command line, because they could mean something else in the environment.
NAME :=
NAMES :=
PART :=
ONLY :=
JOBS :=

FOREBAY := $(CARGO_TARGET_DIR)/debug/forebay
PACKS := $(CARGO_TARGET_DIR)/packs
TEST_RUN := $(CARGO_TARGET_DIR)/test-run
SITE := $(CARGO_TARGET_DIR)/site

# $(call has,PROGRAM) succeeds if the program is installed. Otherwise it says what is skipped, unless TESTS forbids that.
has = { command -v $(1) >/dev/null || { echo "*** SKIPPED: $(1) is not installed"; [ "$$TESTS" != all ] || exit 1; false; }; }

.PHONY: help
help:
	@awk -F ':.*## ' '/^### / { print substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' Makefile

### Everyday work

.PHONY: demo
demo: build ## Send webhooks through a host, kill it and watch it recover (STAY=1 keeps it running)
	@$(FOREBAY) demo $(if $(STAY),--stay)

# There are no examples. Asking for them selects the dependencies' features as `cargo test` does, so that it reuses
# everything that is compiled here.
.PHONY: build
build: ## Build a debug binary
	@.ci/setup debug
	cargo build --locked --workspace --bin forebay --examples

# tests/plan.toml says what the tiers and the campaigns consist of.
.PHONY: test check test-all campaign
test: ## Run the tests that need no database server or browser (ONLY=TEXT selects tests by name)
check: ## Run what CI runs: also the lints, PostgreSQL, MariaDB, the console and the tutorial
test-all: ## Run every test (PART=NAME,.. runs only these parts)
test check test-all campaign:
	@.ci/setup debug packs node
	@mkdir -p $(TEST_RUN)
	cargo build --locked --workspace --tests --bin forebay --bin forebay-test-runner \
	  --message-format json-render-diagnostics > $(TEST_RUN)/binaries.json
	@$(CARGO_TARGET_DIR)/debug/forebay-test-runner $@ --binaries $(TEST_RUN)/binaries.json \
	  $(addprefix --part=,$(PART) $(if $(filter campaign,$@),$(NAME))) $(addprefix --jobs=,$(JOBS)) --filter='$(ONLY)'

.PHONY: tidy
tidy: ## Check the documents, the contract's tests and the recorded releases
	@.ci/setup debug
	cargo test --locked --workspace --test tidy -- --quiet --nocapture

.PHONY: fmt
fmt: ## Format the code
	cargo fmt --all
	cd guest-examples && cargo fmt --all
	cd sdk/engine && cargo fmt

lint advisories: export PATH := $(CARGO_TARGET_DIR)/workflow-tools/bin:$(CARGO_TARGET_DIR)/deny/bin:$(PATH)
DENY = cargo-deny --locked --manifest-path $(1) check --config deny.toml

.PHONY: lint
lint: ## Check formatting, lints, the console's types, scripts and licences
	@.ci/setup debug lint
	cargo fmt --all --check
	cd guest-examples && cargo fmt --all --check
	cd sdk/engine && cargo fmt --check
	cargo clippy --locked --workspace --all-targets -- --deny warnings
	cd guest-examples && cargo clippy --locked --workspace --all-targets --target-dir $(FOREBAY_GUEST_TARGET_DIR) -- --deny warnings
	@if $(call has,npm); then cd tests/console && npm ci --ignore-scripts --no-audit --no-fund && npm test; fi
	@if $(call has,actionlint); then actionlint .github/workflows/*.yml; fi
	@if $(call has,shellcheck); then shellcheck --severity warning .ci/* $$(git grep -lE '^#!.*bash' -- ':!*.*'); fi
	@if $(call has,cargo-deny); then $(call DENY,Cargo.toml) licenses bans sources; \
	  for guest in guest-examples sdk/engine; do $(call DENY,$$guest/Cargo.toml) --allow license-not-encountered \
	    --allow license-exception-not-encountered licenses bans sources; done; fi

.PHONY: docs
docs: export PATH := $(CARGO_TARGET_DIR)/docs-tools/bin:$(PATH)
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
simulate: NAMES := ledger lookup
simulate: packs ## Run a host in a deterministic simulation: one seed (SEED=..), or many on all cores (MINUTES=10)
	@tests/chaos/run simulate

campaign: ## Search for rare faults for a given time (NAME=chaos MINUTES=10; without NAME, list the campaigns)

.PHONY: bench
bench: ## Run the benchmarks (NAME=peers, edit-loop or old-snapshot runs those instead; see tests/bench/run)
	@tests/bench/run $(NAME)

.PHONY: test-database
test-database: export TEST_DATABASE_URL = $(value URL)
test-database: $(if $(value URL),packs) ## Run the database suites against your own server (URL=..)
	@[ -n "$$TEST_DATABASE_URL" ] || { echo "usage: make test-database URL=postgres://user:password@host/database" >&2; exit 2; }
	cargo test --locked --workspace --tests --features external-database --no-fail-fast -- --test-threads=2 ::on_external

### Releases and built files

# Every release build selects the whole workspace, so that the benchmarks measure the binary that is distributed.
.PHONY: release
release: ## Build a release binary
	@.ci/setup release
	cargo build --locked --release --workspace --bin forebay

.PHONY: dist
dist: ## Package a release binary in target/dist, as an archive and for npm
	@.ci/setup build dist
	@$(MAKE) release
	node host/deploy/dist/package.mjs $(CARGO_TARGET_DIR)/release/forebay $(CARGO_TARGET_DIR)/dist

.PHONY: advisories
advisories: ## Check the dependencies against RustSec's database, which this downloads
	@.ci/setup deny
	$(call DENY,Cargo.toml) advisories
	$(call DENY,guest-examples/Cargo.toml) --allow advisory-not-detected advisories

.PHONY: freeze
freeze: export MYSQLDUMP ?= $(CARGO_TARGET_DIR)/mysql-client/bin/mysqldump
freeze: packs ## Record this version's interfaces, packs and databases in tests/releases
	@.ci/setup postgres mariadb mysql freeze
	FREEZE=1 cargo test --locked --workspace --test it releases::record::

.PHONY: packs
packs: build ## Build the example and test packs in target/packs (NAMES='hello ts-hello' builds only these)
	@.ci/setup packs node
	@.ci/build-packs $(NAMES)

.PHONY: engine
engine: ## Rebuild the JavaScript engine that `forebay pack build` embeds, from sdk/engine
	@.ci/setup packs engine
	CARGO_TARGET_DIR=$(CARGO_TARGET_DIR)/engine sdk/engine/build

.PHONY: demo-pack
demo-pack: NAMES := checkout
demo-pack: packs ## Rebuild the pack that `forebay demo` embeds, from guest-examples/checkout
	cp $(PACKS)/checkout.fpk host/authoring/src/demo/checkout.fpk
	sha256sum < guest-examples/checkout/src/lib.rs | cut -d ' ' -f 1 > host/authoring/src/demo/checkout.source.sha256
