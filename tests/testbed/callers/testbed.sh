# shellcheck shell=bash
# Calls the testbed from a script, after `find_testbed`. No text may need an escape in JSON.

open_testbed() { coproc TESTBED { exec "$CALAMUS_TESTBED"; }; }
close_testbed() {
    local pid="$TESTBED_PID"
    kill "$pid"
    wait "$pid"
}

# testbed COMMAND [FIELD JSON]...: puts the result into REPLY, a string without its quotes.
testbed() {
    local fields
    printf -v fields ', "%s": %s' command "\"$1\"" "${@:2}"
    echo "{${fields#, }}" >&"${TESTBED[1]}"
    read -ru "${TESTBED[0]}"
    [[ $REPLY =~ ^\{\"ok\":\"?(.*[^\"])\"?\}$ ]] || { echo -e "testbed $*: $REPLY" >&2; return 1; }
    REPLY="${BASH_REMATCH[1]}"
}

# start_process NAME PROGRAM ARGUMENT...
start_process() {
    local arguments
    printf -v arguments ', "%s"' "${@:3}"
    testbed start name "\"$1\"" program "\"$2\"" arguments "[${arguments#, }]"
}
