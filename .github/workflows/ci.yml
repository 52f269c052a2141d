# Runs .ci/run for every pull request and every push to main.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility tests take the first release's programs from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Allow user namespaces, which the sandbox and the fault harness use
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./.ci/run
