name: Restore the caches
description: Restores the caches of Cargo and the lab. Only the gate saves them, so that they fit into GitHub's 10 GB.

outputs:
  cargo-key:
    description: The key under which to save Cargo's cache. Empty if that cache is up to date.
    value: ${{ steps.cargo.outputs.cache-hit != 'true' && steps.cargo.outputs.cache-primary-key || '' }}
  lab-key:
    description: The key under which to save the lab's cache. Empty if that cache is up to date.
    value: ${{ steps.lab.outputs.cache-hit != 'true' && steps.lab.outputs.cache-primary-key || '' }}

runs:
  using: composite
  steps:
    # There is no fallback to an older cache: Cargo never removes old builds, so the cache would keep growing.
    - id: cargo
      uses: actions/cache/restore@v5
      with:
        path: |
          ~/.cargo/registry
          target/debug
        key: cargo-${{ hashFiles('rust-toolchain.toml', 'Cargo.toml', 'Cargo.lock') }}

    # An older cache is safe to use: the lab names each folder after its inputs, and builds those that are missing.
    - id: lab
      uses: actions/cache/restore@v5
      with:
        path: ${{ runner.temp }}/lab.tar
        key: >-
          lab-${{ hashFiles('vagrant/provision/**', 'vagrant/image/src/**',
          'vagrant/lab/src/golang.rs', 'vagrant/lab/src/programs.rs',
          'deploy/support/src/debian.rs', 'deploy/image/**', 'deploy/tools/go.sum', 'tests/sanity/**', 'tests/**/go.sum') }}
        restore-keys: lab-

    # The cache has device nodes and files of root, which the cache action cannot restore by itself.
    - name: Unpack the lab's cache
      if: steps.lab.outputs.cache-matched-key != ''
      shell: bash
      run: |
        mkdir -p ~/.cache
        sudo tar --extract --numeric-owner --file "$RUNNER_TEMP/lab.tar" --directory ~/.cache
        rm "$RUNNER_TEMP/lab.tar"
