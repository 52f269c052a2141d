name: check
description: Runs a command of the test suite as root, with the build and the tools cached between runs.
inputs:
  command:
    description: The command, such as ./.ci/run
    required: true
  cache:
    description: The name of the cache. Commands that use the same build profile share one.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/cache/restore@v4
      id: cache
      with:
        path: |
          ~/.cache/palyra
          ~/.cargo/registry
        key: ${{ inputs.cache }}-${{ hashFiles('**/Cargo.lock', 'rust-toolchain.toml') }}-${{ github.run_id }}-${{ github.run_attempt }}
        restore-keys: ${{ inputs.cache }}-${{ hashFiles('**/Cargo.lock', 'rust-toolchain.toml') }}-
    - name: Allow user namespaces, which the sandbox uses
      run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    # Partitions and power cuts need root. Ubuntu's own Chromium is a snap, so the console's tests use the runner's.
    - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" PALYRA_INSTALL_TOOLS=1 bash -c "$COMMAND"
      env:
        COMMAND: ${{ inputs.command }}
      shell: bash
    - if: always()
      run: sudo chown -R "$USER" ~/.cache/palyra ~/.cargo
      shell: bash
    # Also after a failure, so that a second attempt resumes with the checks that have not passed.
    - if: always() && github.event_name != 'pull_request'
      uses: actions/cache/save@v4
      with:
        path: |
          ~/.cache/palyra
          ~/.cargo/registry
        key: ${{ steps.cache.outputs.cache-primary-key }}
