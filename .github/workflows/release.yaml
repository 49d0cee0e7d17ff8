# Publishes the files that .ci/release makes, for a tag such as v0.4.0.
# The secret COPEPOD_SIGNING_KEY holds a minisign secret key without a password (`minisign -G -W`).
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yaml

  build:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      # The checkout belongs to the runner's user, and the job runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: umask 077 && printenv KEY > /root/minisign.key
        env:
          KEY: ${{ secrets.COPEPOD_SIGNING_KEY }}
      - run: .ci/release
        env:
          COPEPOD_TAG: ${{ github.ref_name }}
          COPEPOD_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
          COPEPOD_SIGNING_KEY: /root/minisign.key
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist/
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
