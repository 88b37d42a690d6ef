# Builds the sdists and wheels of all packages as artifacts of the run. For a tag, it attaches them
# to a draft release, which a maintainer publishes.
name: Wheels

on:
  push:
    tags: ["vaylix-*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: pip install "build>=1.2,<2" "cibuildwheel>=4.4,<5"
      - name: Build
        env:
          PYTHON: ${{ matrix.python }}
        run: |
          export CIBW_BUILD="cp${PYTHON/./}-manylinux_*"
          for package in packages/*; do
            python -m build --sdist --outdir dist "$package"
            if [ -e "$package/hatch_build.py" ]; then
              cibuildwheel --config-file .github/cibuildwheel.toml --output-dir dist "$package"
            else
              python -m build --wheel --outdir dist "$package"
            fi
          done
      - name: Install all wheels, and run the example of the README
        run: |
          home="$RUNNER_TEMP/installed"
          python -m venv "$home"
          "$home/bin/pip" install dist/*.whl
          "$home/bin/vaylix" --version | grep "native module: on"
          "$home/bin/python" scripts/run_readme.py README.md "$home/bin/vaylix"
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.runner }}-${{ matrix.python }}
          path: dist
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: wheels
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: artifacts
      - name: Attach the files to a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          # Each job has built the sdists and the pure wheels; one copy of them stays.
          mkdir dist
          for folder in artifacts/*; do cp "$folder"/* dist; done
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag \
            --notes "The upgrade steps and changes are in the CHANGELOG.md of each package."
