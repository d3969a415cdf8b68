# Turns a tag into a draft release. Publishing to npm and pushing the image cannot be undone, so both wait for the
# reviewers of the environment `release`. Jobs that can write run no dependency's code, and only GitHub's own actions.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the sources are those of the tag's version
        run: |
          version=${GITHUB_REF_NAME#v}
          set -x
          grep --fixed-strings --line-regexp "version = \"$version\"" Cargo.toml
          grep --fixed-strings --line-regexp "version = \"$version\"" sdk/rust/Cargo.toml
          grep "^## $version " CHANGELOG.md | grep --invert-match unreleased

  ci:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yml

  advisories:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/advisories.yml

  draft:
    needs: [ci, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
          merge-multiple: true
          path: target/dist
      - run: sha256sum forebay-* >SHA256SUMS
        working-directory: target/dist
      - uses: actions/attest@v4
        with:
          subject-checksums: target/dist/SHA256SUMS
      - name: Create the draft, with the changelog's section as its text
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = $2 == version; next } found' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md \
            --title "Forebay ${GITHUB_REF_NAME#v}" --prerelease=${{ contains(github.ref_name, '-') }} target/dist/*

  npm:
    needs: draft
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
          merge-multiple: true
          path: target/dist
      - name: Publish the packages
        env:
          NPM_CONFIG_PROVENANCE: "true"
          # Only for the first release: a package must exist before it can have a trusted publisher.
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
        run: |
          registry=$(npm config get registry)
          [ -z "$NPM_TOKEN" ] || echo "${registry#https:}:_authToken=\${NPM_TOKEN}" >>~/.npmrc
          host/deploy/dist/publish target/dist

  image:
    needs: draft
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      attestations: write
      id-token: write
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: image-*
          merge-multiple: true
      - name: Push the image of each architecture, and an index of both
        id: push
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          name=ghcr.io/${GITHUB_REPOSITORY,,}
          image=$name:${GITHUB_REF_NAME#v}
          echo "$GH_TOKEN" | docker login "${name%%/*}" --username "$GITHUB_ACTOR" --password-stdin
          for platform in linux-x64 linux-arm64; do
            docker load --input $platform.tar
            docker tag forebay:$platform "$image-$platform"
            docker push "$image-$platform"
          done
          docker buildx imagetools create --tag "$image" "$image-linux-x64" "$image-linux-arm64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq --raw-output .digest)
          printf '%s\n' "name=$name" "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false
