# shellcheck shell=bash
# Puts Prometheus and the linters on the path. A script sources it from this directory.
tools="$(realpath -m "${CARGO_TARGET_DIR:-../target}/monitoring")"
mkdir -p "$tools"
export PATH="$PATH:$tools/usr/bin:$tools/python/bin" PYTHONDONTWRITEBYTECODE=1

if ! command -v prometheus >/dev/null || ! command -v promtool >/dev/null; then
    (
        cd "$tools"
        apt-get download prometheus || { apt-get update && apt-get download prometheus; }
        # Newer releases of Debian have promtool in a package of its own.
        apt-get download promtool 2>/dev/null || true
        for package in *.deb; do dpkg -x "$package" .; done
    ) >/dev/null
fi
if ! python3 -V | cmp -s - "$tools/python/installed"; then
    python3 -m venv --clear "$tools/python"
    "$tools/python/bin/pip" install -q ruff mypy
    python3 -V >"$tools/python/installed"
fi

lint() {
    ruff check --quiet --no-cache --line-length 120 --target-version py315 --select E,F,W,I,B,UP,ANN "$1"
    ruff format --quiet --no-cache --line-length 120 --target-version py315 --diff "$1"
    mypy --strict --cache-dir "$tools/mypy" "$1"
}
