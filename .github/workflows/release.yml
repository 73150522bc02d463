# Builds the files and images of a release, and attaches them to the workflow run. It publishes
# nothing to a package index or a registry.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  suites:
    uses: ./.github/workflows/nightly.yml

  build:
    needs: suites
    runs-on: ubuntu-latest # has Docker, Helm and kubectl
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: |
          version=$(make -s version)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but nodes/dss/__init__.py says $version."
            exit 1
          fi
          echo "VERSION=$version" >> "$GITHUB_ENV"
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: make dist
      - name: Build the images
        run: |
          make images
          for image in dss-node dss-operator; do
            docker save --output "dist/$image-$VERSION.image.tar" "$image:$VERSION"
          done
      - uses: actions/upload-artifact@v4
        with:
          name: dss-${{ github.ref_name }}
          path: dist/
          if-no-files-found: error
