# Builds and tests palyra-agent on Windows and macOS, and uploads the downloads. No replica runs on these systems, so the tests
# are those of the system calls. `./tests/run windows` covers pairing and jobs under Wine.
name: platforms
on:
  workflow_call:
  workflow_dispatch:
permissions: {}

jobs:
  windows:
    runs-on: windows-2022
    timeout-minutes: 90
    permissions:
      contents: read
    defaults:
      run:
        shell: bash
    env:
      AWS_LC_SYS_PREBUILT_NASM: "1"
      # The program needs no Visual C++ runtime, and its main thread has the same stack as on Linux.
      RUSTFLAGS: -C target-feature=+crt-static -C link-arg=/STACK:8388608
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: "cargo test --locked --lib -p palyra-host -p palyra-node -- sys:: jobs::builtin:: process::lock::"
      - run: cargo build --locked -p palyra-agent --profile agent
      - name: The service starts, logs why an unpaired agent exits, and is removed
        run: |
          mkdir "/c/Program Files/Palyra"
          cp target/agent/palyra-agent.exe "/c/Program Files/Palyra"
          PATH="$PATH:/c/Program Files/Palyra"
          # A pairing without a secret fails, but creates the data directory.
          if palyra-agent pair </dev/null; then exit 1; fi
          palyra-agent install
          sc.exe qfailure palyra-agent | grep RESTART
          if palyra-agent start 2>error; then exit 1; fi
          grep N0101 error
          icacls 'C:\ProgramData\palyra-node\identity' | tee acl
          if grep 'Users\|Everyone' acl; then exit 1; fi
          palyra-agent uninstall
      - run: cp target/agent/palyra-agent.exe palyra-agent-windows-x86_64.exe
      - uses: actions/upload-artifact@v4
        with:
          name: palyra-agent-windows
          path: palyra-agent-windows-x86_64.exe
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: "cargo test --locked --lib -p palyra-host -p palyra-node -- files:: jobs::builtin:: process::lock::"
      - run: cargo build --locked -p palyra-agent --profile agent
      - run: cp target/agent/palyra-agent palyra-agent-macos-aarch64
      - name: It writes a valid launchd job
        run: |
          if ./palyra-agent-macos-aarch64 pair </dev/null; then exit 1; fi
          ./palyra-agent-macos-aarch64 install --label 'name=a&b'
          plutil -lint ~/Library/LaunchAgents/palyra-agent.plist
          ./palyra-agent-macos-aarch64 uninstall
      - uses: actions/upload-artifact@v4
        with:
          name: palyra-agent-macos
          path: palyra-agent-macos-aarch64
          if-no-files-found: error
