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
          # The compatibility tests build the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/check
        with:
          command: ./.ci/run
          cache: dev
