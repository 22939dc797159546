name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  PUBLIC_KEY: ${{ vars.RELEASE_PUBLIC_KEY }}

jobs:
  # Build scripts of all dependencies run here, so this job gets no secret.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$PWD"
      - name: Check that the tag names this version, and that the changelog has its date
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Ex "## ${GITHUB_REF_NAME#v} \([0-9-]+\)" CHANGELOG.md
      - name: Save the public key, which install.sh will require
        run: echo "${PUBLIC_KEY:?the variable RELEASE_PUBLIC_KEY is missing, see RELEASING.md}" > "$RUNNER_TEMP/key.pub"
      - run: cargo xtask dist --place "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --public-key "$RUNNER_TEMP/key.pub"
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/dist

  # Only this job can read the private key. It checks nothing out, and runs nothing that the build has made.
  sign:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions: {}
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Sign the checksums
        env:
          PRIVATE_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          sha256sum --check --strict SHA256SUMS
          umask 077
          printf '%s\n' "${PRIVATE_KEY:?the secret RELEASE_SIGNING_KEY is missing; see RELEASING.md}" > "$RUNNER_TEMP/key"
          ssh-keygen -Y sign -n weave-release -f "$RUNNER_TEMP/key" < SHA256SUMS > "$RUNNER_TEMP/SHA256SUMS.sig"
          rm "$RUNNER_TEMP/key"
      - name: Check the signature with the key in install.sh
        run: |
          echo "weave $PUBLIC_KEY" > "$RUNNER_TEMP/signers"
          ssh-keygen -Y verify -f "$RUNNER_TEMP/signers" -I weave -n weave-release -s "$RUNNER_TEMP/SHA256SUMS.sig" < SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: signature
          path: ${{ runner.temp }}/SHA256SUMS.sig

  # A job of its own, so that no build script runs with the right to publish.
  publish:
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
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
