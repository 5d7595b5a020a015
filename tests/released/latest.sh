# shellcheck shell=sh disable=SC2034
# The latest release, which `make compat` and `make kubernetes` upgrade from.
release_version=0.7.0
release_commit=7d6b49d9
release_level=14
