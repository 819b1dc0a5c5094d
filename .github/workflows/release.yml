# Builds and publishes a release. CONTRIBUTING.md ("Make a release") lists the variables and secrets.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check the versions, and extract the release notes
        run: .github/scripts/release-notes "$GITHUB_REF_NAME" >notes.md
      - uses: actions/upload-artifact@v6
        with:
          name: notes
          path: notes.md

  gate:
    needs: check
    permissions:
      contents: read
    uses: ./.github/workflows/gate.yml

  # It uses no cache, so that the images get Debian's current packages and nothing from an earlier run.
  build:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare

      # A program that is linked to the runner's C library would not start on the oldest supported systems.
      - name: Build the files
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
        run: |
          .github/scripts/in-debian-12 cargo run --locked --package zvolt-release -- --folder dist
          sudo chown --recursive "$(id -u):$(id -g)" dist
      - name: Package the chart
        env:
          REGISTRY: ${{ vars.REGISTRY }}
        run: .github/scripts/package-chart dist "$REGISTRY"
      - name: Write the checksums again, with the chart
        working-directory: dist
        run: |
          sha256sum --check SHA256SUMS
          rm SHA256SUMS
          # The packages of a pre-release have a tilde in their names, which GitHub would replace after the upload.
          shopt -s nullglob
          for file in *~*; do mv -- "$file" "${file//\~/.}"; done
          files=(*)
          sha256sum -- "${files[@]}" >SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist
          if-no-files-found: error

  # The two jobs that can publish do not check out the source, and run none of it.
  publish:
    # The chart names the pushed images, so they come first. Without a registry, that job is skipped.
    needs: [gate, build, push]
    if: ${{ !failure() && !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: notes
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          options=(--verify-tag --title "zvolt ${GITHUB_REF_NAME#v}" --notes-file notes.md)
          if [[ $GITHUB_REF_NAME == *-* ]]; then options+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" dist/*

  push:
    needs: [gate, build]
    if: vars.REGISTRY != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - name: Push the images and the chart
        env:
          REGISTRY: ${{ vars.REGISTRY }}
          REGISTRY_USERNAME: ${{ secrets.REGISTRY_USERNAME }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          : "${REGISTRY_USERNAME:?set this secret in the repository}" "${REGISTRY_PASSWORD:?set this secret in the repository}"
          version=${GITHUB_REF_NAME#v}
          host=${REGISTRY%%/*}
          skopeo login --username "$REGISTRY_USERNAME" --password-stdin "$host" <<<"$REGISTRY_PASSWORD"
          helm registry login --username "$REGISTRY_USERNAME" --password-stdin "$host" <<<"$REGISTRY_PASSWORD"
          for image in zvolt zvolt-node; do
            skopeo copy --all --preserve-digests "oci-archive:dist/$image-$version.oci.tar" "docker://$REGISTRY/$image:$version"
          done
          # The chart has the same name and version as an image, so it needs a path of its own.
          helm push "dist/zvolt-$version.tgz" "oci://$REGISTRY/charts"
