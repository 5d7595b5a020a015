#!/bin/sh
# Copies the manual from the checkout, which is the working directory, into the directory $1. The pages keep their
# paths, so that the links between them resolve. A link to a file that is not copied becomes text.
set -eu

find README.md CHANGELOG.md CONTRIBUTING.md docs -type f | while read -r file; do
    install -D -m 644 "$file" "$1/$file"
done

cd "$1"
grep -roE --include='*.md' '\]\([^):#]+[)#]' . | sort -u | while IFS=: read -r page link; do
    target=${link#??}
    target=${target%?}
    if [ ! -e "${page%/*}/$target" ]; then
        path=$(realpath -m --relative-to=. "${page%/*}/$target")
        sed -zi "s|\[\([^][]*\)\]($target\(#[^)]*\)\?)|\1 (\`$path\` in the source)|g" "$page"
    fi
done
