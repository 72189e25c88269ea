# shellcheck shell=bash
# Shared by the scripts here: where they keep what they install.
cache="${CALAMUS_TEST_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/calamus-etcd-tests}"
mkdir -p "$cache"
cache="$(realpath "$cache")"
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1

# once NAME STEP [ARGUMENT...]
# Runs STEP in the empty folder $cache/NAME, unless the same code has succeeded there with the same arguments.
once() {
    local folder="$cache/$1" recipe
    shift
    recipe="$(declare -f "$1") $*"
    (
        flock 9
        [ "$(cat "$folder/.recipe" 2>/dev/null)" != "$recipe" ] || exit 0
        echo "installing into $folder" >&2
        rm -rf "$folder"
        mkdir "$folder"
        cd "$folder" || exit
        "$@" 9>&-
        echo "$recipe" >.recipe
    ) 9>"$folder.lock"
}

# environment NAME PACKAGE...
# Makes $cache/NAME a Python environment with these packages, once for each version of Python.
environment() {
    once "$1" install_environment "$(python3 -V)" "${@:2}"
}

# The first argument only tells `once` which Python is used.
install_environment() {
    python3 -m venv .
    bin/pip install -q "${@:2}"
}
