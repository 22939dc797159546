name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1.95.0-bookworm
    environment: release
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - name: Check that the tag names this version, and that the changelog has its date
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Ex "## ${GITHUB_REF_NAME#v} \([0-9-]+\)" CHANGELOG.md
      - name: Save the signing key
        env:
          KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          umask 077
          printf '%s\n' "${KEY:?the secret RELEASE_SIGNING_KEY is missing; see RELEASING.md}" > "$RUNNER_TEMP/key"
      - run: cargo xtask dist --place "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --sign-key "$RUNNER_TEMP/key"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist

  # A job of its own, so that no build script runs with the right to publish.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Push the image that the chart and the manifest name
        run: |
          podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          podman manifest create weave
          for archive in weave-*-image-*.tar; do podman manifest add weave "oci-archive:$archive"; done
          podman manifest push --all weave "docker://ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
      - name: Attach the files
        run: |
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --prerelease=${{ contains(github.ref_name, '-') }} \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
