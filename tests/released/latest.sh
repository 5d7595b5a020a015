# shellcheck shell=sh disable=SC2034
# The latest release, which `make compat` and `make kubernetes` upgrade from.
release_version=0.6.0
release_commit=94a0a52b
release_level=13
