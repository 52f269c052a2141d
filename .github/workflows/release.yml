# Packages of a release: made, installed and uploaded when a tag like v0.4.0 is pushed.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}

jobs:
  agents:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y python3-venv rpm
      - run: ./packaging/build-agent && ./packaging/package-agent
      - uses: actions/upload-artifact@v4
        with:
          name: palyra-agent-linux
          path: dist/agents/*
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: agent-packages
          path: dist/palyra-agent*
          if-no-files-found: error

  platforms:
    uses: ./.github/workflows/platforms.yml
    permissions:
      contents: read

  package:
    # The server's packages contain the agents that replicas offer for download.
    needs: [agents, platforms]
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
        run: for file in Cargo.toml wasm/Cargo.toml clients/python/pyproject.toml; do grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" $file; done
      - uses: actions/download-artifact@v4
        with:
          pattern: palyra-agent-{linux,windows}*
          path: dist/agents
          merge-multiple: true
      # Artifacts lose their file modes.
      - run: chmod +x dist/agents/palyra-agent-{linux-{x86_64,aarch64,armv7},windows-x86_64.exe}
      - run: ./cluster/package
      # A step of its own, so that the key is not on the machine during the build.
      - name: Package again, with the agents as a signed bundle
        env:
          KEY: ${{ secrets.AGENT_SIGNING_KEY }}
        run: |
          if [ -z "$KEY" ]; then
            echo "::warning::The secret AGENT_SIGNING_KEY is not set, so this release has no bundle of the agent."
            exit
          fi
          . .ci/toolchain.sh
          export PALYRA_SIGNING_KEY=$RUNNER_TEMP/signing-key
          trap 'rm -f "$PALYRA_SIGNING_KEY"' EXIT
          (umask 077 && printf '%s\n' "$KEY" >"$PALYRA_SIGNING_KEY")
          KEY='' PALYRA_BIN=$CARGO_TARGET_DIR/release ./cluster/package
          ssh-keygen -y -f "$PALYRA_SIGNING_KEY" >dist/palyra-agent_signing-key.pub
        shell: bash
      - name: It installs, and a replica runs
        run: |
          sudo apt-get install -y ./dist/palyra_*.deb
          palyra-wasm compile wasm/guests/echo.wat -o echo.cwasm
          echo hello | palyra-wasm run echo.cwasm | grep hello
          sudo palyra cluster init --data-dir /var/lib/palyra/r1
          sudo systemctl enable --now palyrad@r1
          sudo palyra cluster status || { sudo journalctl --unit palyrad@r1; exit 1; }
      - name: The static agents keep their budgets, pair and run jobs
        run: |
          sudo apt-get update && sudo apt-get install -y qemu-user rpm
          sudo PALYRA_BIN=/usr/bin ./tests/suites/agent/test.sh | tee agent.log
          if grep '^skipped' agent.log; then exit 1; fi
        shell: bash
      - run: sudo apt-get install -y busybox-static && PALYRA_BIN=/usr/bin ./packaging/image
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          # Both runners make the same bundle, so only one uploads it.
          path: |
            dist/palyra_*
            ${{ matrix.runner == 'ubuntu-22.04' && 'dist/palyra-agent_*' || '' }}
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
          sha256sum palyra[_-]* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes palyra[_-]* THIRD-PARTY-NOTICES SHA256SUMS
