# Packages of a release: made, installed and uploaded when a tag like v0.2.0 is pushed.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}

jobs:
  package:
    strategy:
      matrix:
        # The oldest ones that there are: a package runs on systems as new as the one that made it, and newer.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag is the version
        run: for file in Cargo.toml wasm/Cargo.toml; do grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" $file; done
      - run: ./cluster/package
      - name: It installs, and a replica runs
        run: |
          sudo apt-get install -y ./dist/palyra_*.deb
          palyra-wasm compile wasm/guests/echo.wat -o echo.cwasm
          echo hello | palyra-wasm run echo.cwasm | grep hello
          sudo palyra cluster init --data-dir /var/lib/palyra/r1
          sudo systemctl enable --now palyrad@r1
          sudo palyra cluster status || { sudo journalctl --unit palyrad@r1; exit 1; }
      - run: sudo apt-get install -y busybox-static && PALYRA_BIN=/usr/bin ./packaging/image
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist/palyra_*
          if-no-files-found: error

  release:
    needs: package
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Upload them with their checksums
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum palyra_* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes palyra_* SHA256SUMS
