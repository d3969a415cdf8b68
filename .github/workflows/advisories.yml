# Separate from CI, because a new advisory can make it fail without any change.
name: Advisories

on:
  pull_request:
    paths: ["**/Cargo.lock", "sdk/**/package-lock.json", "host/**/package-lock.json", deny.toml]
  schedule:
    - cron: "17 5 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make advisories
