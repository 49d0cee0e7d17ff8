#!/bin/sh
# Installs the copepod binary of a release: `sh install.sh`. It needs neither root nor a compiler.
#
#   COPEPOD_RELEASE_URL  the directory with the release's files, if not the one that this script was released for
#   COPEPOD_RELEASE_KEY  the minisign public key that has signed SHA256SUMS, if not the one of that release
#   COPEPOD_INSTALL_DIR  where the binary goes [default: /usr/local/bin if you can write there, or else ~/.local/bin]
#
# Nothing runs before the last line, so a script that is cut off does nothing.
set -eu

# `.ci/release` fills these in. The last has the checksums of the release's archives.
released_url=''
released_key=''
released_sums=''

fail() {
    echo "error: $1" >&2
    [ $# -lt 2 ] || echo "hint: $2" >&2
    exit 1
}

have() { command -v "$1" >/dev/null 2>&1; }

# Sets `ending` to how the name of this system's archive ends, and `member` to the binary's path in it.
choose_archive() {
    case $(uname -m) in
    x86_64 | amd64) architecture=amd64 ;;
    aarch64 | arm64) architecture=arm64 ;;
    *) fail "there is no release for $(uname -m)" "Copepod runs on x86-64 and arm64" ;;
    esac
    case $(uname -s) in
    Linux) ending=$architecture.tar.gz member=usr/bin/copepod ;;
    Darwin)
        # A shell under Rosetta reports x86_64.
        [ "$(sysctl -n hw.optional.arm64 2>/dev/null)" != 1 ] || architecture=arm64
        ending=macos_$architecture.tar.gz member=copepod
        ;;
    MINGW* | MSYS* | CYGWIN*) ending=windows_amd64.zip member=copepod.exe ;;
    *) fail "there is no release for $(uname -s)" "Copepod runs on Linux, macOS and Windows" ;;
    esac
}

download() {
    if have curl; then
        # A redirect must not leave HTTPS.
        curl --fail --silent --show-error --location --proto-redir =https --connect-timeout 30 \
            --speed-limit 1000 --speed-time 60 --output "$work/$1" "$url/$1"
    elif have wget; then
        wget -q -T 60 -O "$work/$1" "$url/$1"
    else
        fail "neither curl nor wget is installed"
    fi || fail "failed to download $url/$1; nothing was changed"
}

sha256() {
    if have sha256sum; then sha256sum; else shasum -a 256; fi < "$1" | cut -d' ' -f1
}

# OpenSSL 3 can verify Ed25519. The LibreSSL of macOS cannot.
have_openssl() {
    openssl pkeyutl -help 2>&1 | grep -q -e -rawin && openssl dgst -blake2b512 </dev/null >/dev/null 2>&1
}

# A minisign key is 10 bytes that name it, and an Ed25519 key. A signature is 10 such bytes, and a signature of the
# file's BLAKE2b hash. OpenSSL wants the key after the DER header of RFC 8410.
verify_with_openssl() {
    {
        echo MCowBQYDK2VwAyEA | openssl base64 -d
        echo "$key" | openssl base64 -d -A | tail -c 32
    } > "$work/key.der"
    sed -n 2p "$work/SHA256SUMS.minisig" | openssl base64 -d -A | tail -c 64 > "$work/signature"
    openssl dgst -blake2b512 -binary < "$work/SHA256SUMS" > "$work/hash"
    openssl pkeyutl -verify -pubin -keyform DER -inkey "$work/key.der" -rawin -in "$work/hash" -sigfile "$work/signature"
}

verify_signature() {
    if [ -z "$key" ]; then
        echo "warning: no signature is checked, as COPEPOD_RELEASE_KEY is not set" >&2
        return
    fi
    download SHA256SUMS.minisig
    if have minisign; then
        minisign -V -q -P "$key" -m "$work/SHA256SUMS" >/dev/null 2>&1
    elif have_openssl; then
        verify_with_openssl >/dev/null 2>&1
    elif [ "$key" = "$released_key" ] && echo "$released_sums" | grep -qxF "$expected  $archive"; then
        # This proves as much as the key, which also comes from this script.
        echo "neither minisign nor OpenSSL 3 is installed; the archive is checked against the checksum in this script"
    else
        fail "cannot check the signature; nothing was changed" "install minisign or OpenSSL 3"
    fi || fail "$url/SHA256SUMS has no valid signature of the key $key; nothing was changed"
}

choose_directory() {
    directory=${COPEPOD_INSTALL_DIR:-}
    [ -n "$directory" ] || [ ! -w /usr/local/bin ] || directory=/usr/local/bin
    [ -n "$directory" ] || directory=${HOME:?}/.local/bin
    target=$directory/${member##*/}
    [ ! -d "$target" ] || fail "$target is a directory"
}

# The new file gets its name only when it is whole, and has run.
put_in_place() {
    case $archive in
    *.zip) unzip -p "$work/$archive" "$member" ;;
    *) tar -xzOf "$work/$archive" "$member" ;;
    esac > "$work/binary" || fail "$archive has no $member; nothing was changed"
    if grep -qsF "ExecStart=$target " /etc/systemd/system/copepod-*.service && ! cmp -s "$work/binary" "$target"; then
        fail "this machine's services run $target; nothing was changed" "copepod upgrade $url/$archive"
    fi
    mkdir -p "$directory" || fail "cannot create $directory" "set COPEPOD_INSTALL_DIR"
    unfinished=$directory/.$$.${member##*/}
    cp "$work/binary" "$unfinished" || fail "cannot write to $directory" "set COPEPOD_INSTALL_DIR"
    chmod 755 "$unfinished"
    version=$("$unfinished" --version) || fail "the binary of $archive does not run here; nothing was changed"
    mv -f "$unfinished" "$target"
}

main() {
    url=${COPEPOD_RELEASE_URL:-$released_url}
    url=${url%/}
    key=${COPEPOD_RELEASE_KEY:-$released_key}
    [ -n "$url" ] || fail "this script knows no release" "set COPEPOD_RELEASE_URL to the directory with a release's files"
    if [ -z "$key" ] && ! echo "$url/" | grep -Eq '^(https://|file://|http://(127\.0\.0\.1|localhost|\[::1\])(:[0-9]+)?/)'; then
        fail "$url is not encrypted, and no key is known for its signature" "use HTTPS, or set COPEPOD_RELEASE_KEY"
    fi
    choose_archive
    choose_directory

    work=$(mktemp -d)
    unfinished=
    trap 'rm -rf "$work" ${unfinished:+"$unfinished"}' EXIT
    trap 'exit 1' HUP INT TERM

    download SHA256SUMS
    listed=$(grep -E "^[0-9a-f]{64}  copepod_[0-9A-Za-z.+~-]+_$ending\$" "$work/SHA256SUMS") ||
        fail "$url/SHA256SUMS lists no copepod_VERSION_$ending"
    [ "$(echo "$listed" | wc -l)" -eq 1 ] || fail "$url/SHA256SUMS lists several versions"
    expected=${listed%% *}
    archive=${listed##* }
    verify_signature
    download "$archive"
    [ "$(sha256 "$work/$archive")" = "$expected" ] || fail "$archive does not match SHA256SUMS; nothing was changed"
    put_in_place

    echo "installed $version as $target"
    case :$PATH: in
    *":$directory:"*) [ "$(command -v copepod)" = "${target%.exe}" ] || echo "warning: $(command -v copepod) comes first in PATH" >&2 ;;
    *) echo "  export PATH=\"$directory:\$PATH\"    # also in your shell's profile" ;;
    esac
    echo "  copepod install both --ssh USER@HOST    # to create a cluster"
    echo "  copepod login INVITATION                # to use one"
}

{ main; }
