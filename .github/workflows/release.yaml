# Publishes the files that .ci/release makes, for a tag such as v0.4.0.
# The secret COPEPOD_SIGNING_KEY holds a minisign secret key without a password (`minisign -G -W`).
# A run that is started by hand, as in a fork, needs no key. It only builds, and keeps the unsigned files as an artifact.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    if: github.event_name == 'push'
    uses: ./.github/workflows/test.yaml
    with:
      linux-only: true

  build:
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
      - name: Prepare to sign
        if: github.event_name == 'push'
        run: |
          [ -n "$KEY" ] || { echo "::error::the secret COPEPOD_SIGNING_KEY is not set"; exit 1; }
          umask 077
          printenv KEY > /root/minisign.key
          {
            echo "COPEPOD_SIGNING_KEY=/root/minisign.key"
            echo "COPEPOD_TAG=$GITHUB_REF_NAME"
            echo "COPEPOD_RELEASE_URL=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          } >> "$GITHUB_ENV"
        env:
          KEY: ${{ secrets.COPEPOD_SIGNING_KEY }}
      - name: Build
        run: |
          .ci/release || {
            [ $? = 3 ] || exit 1
            echo "::warning::a client for macOS or Windows did not build, and is missing from the release"
          }
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist/
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: [test, build]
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
