# shellcheck shell=bash
# Shared by the scripts here. PODS_CACHE holds what `build` makes. PODS_DIR is the folder of one cluster, which `cluster` sets.
# shellcheck disable=SC2034 # The scripts use these variables.
set -euo pipefail
here="$(dirname "$(realpath "${BASH_SOURCE[0]}")")"
cache="${PODS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/calamus-pods}"
dir="${PODS_DIR:-}"
export PODS_SLOW="${PODS_SLOW:-4}"
kubernetes_version=1.34.3
# The control plane runs at this address. The guests n1 to n3 have 10.77.0.11 to 10.77.0.13.
plane=10.77.0.1

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# timed TITLE COMMAND...
timed() {
    local began=$SECONDS
    "${@:2}"
    echo "== $1: $((SECONDS - began)) s"
}

# Repeats a command until it succeeds, for at most five minutes of a guest's time.
eventually() {
    local deadline=$((SECONDS + 300 * PODS_SLOW)) answer
    until answer="$("$@" 2>&1)"; do
        ((SECONDS < deadline)) || fail "still failing: $*: $answer"
        sleep 2
    done
}

# Expects a command to fail with a message that holds $1.
refused() {
    local said
    if said="$("${@:2}" 2>&1)"; then fail "not refused: ${*:2}"; fi
    [[ $said == *"$1"* ]] || fail "expected \"$1\" from ${*:2}, and got: $said"
}

nodes() { cat "$dir/nodes"; }
address_of() { echo "10.77.0.1${1#n}"; }

# on NODE COMMAND...: runs it as root in a guest.
on() { ssh -F "$dir/ssh.conf" "$@"; }

# each COMMAND...: runs it for all nodes at once, with the node as the last argument.
each() {
    local node job jobs=()
    for node in $(nodes); do
        "$@" "$node" &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job"; done
}

# A guest's clock runs slowly, and S3 and certificates do not allow for that.
set_clock() { on "$1" "date --set @$(date +%s)" >/dev/null; }

# keep NAME COMMAND...: runs it in a process group of its own, and again whenever it exits.
keep() {
    # shellcheck disable=SC2016 # The inner shell expands its arguments.
    setsid --fork bash -c 'echo $$ >"$0"; while :; do "$@"; sleep 2; done' "$dir/$1.pid" "${@:2}" </dev/null >>"$dir/$1.log" 2>&1
}

# Kills what `keep NAME` has started, unless that id belongs to another process by now.
end() {
    local group
    group="$(cat "$dir/$1.pid" 2>/dev/null)" || return 0
    if grep -qsF "$dir/$1.pid" "/proc/$group/cmdline"; then kill -KILL -- "-$group"; fi
    rm "$dir/$1.pid"
}

# start_api_server NAME PORT FLAG...: the flags name its store.
start_api_server() {
    local pki="$dir/pki"
    keep "$1" kube-apiserver "${@:3}" --secure-port "$2" --advertise-address "$plane" --bind-address "$plane" \
        --allow-privileged --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
        --enable-bootstrap-token-auth --feature-gates PodTopologyLabelsAdmission=true \
        --etcd-healthcheck-timeout 30s --etcd-readycheck-timeout 30s \
        --client-ca-file "$pki/ca.crt" --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key" \
        --kubelet-client-certificate "$pki/apiserver-kubelet-client.crt" --kubelet-client-key "$pki/apiserver-kubelet-client.key" \
        --kubelet-preferred-address-types InternalIP --service-cluster-ip-range 10.96.0.0/16 \
        --service-account-issuer https://kubernetes.default.svc.cluster.local \
        --service-account-key-file "$pki/sa.pub" --service-account-signing-key-file "$pki/sa.key"
}

start_controllers() {
    local pki="$dir/pki" client=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    keep controllers kube-controller-manager "${client[@]}" --controllers '*,bootstrapsigner,tokencleaner' \
        --cluster-signing-cert-file "$pki/ca.crt" --cluster-signing-key-file "$pki/ca.key" --root-ca-file "$pki/ca.crt" \
        --service-account-private-key-file "$pki/sa.key" --flex-volume-plugin-dir "$dir/flex" --node-monitor-grace-period 5m
    keep scheduler kube-scheduler "${client[@]}"
}

# run_steps STEP...: each is a function, with any arguments.
run_steps() {
    local step
    for step; do
        each set_clock
        # shellcheck disable=SC2086 # A step may have arguments.
        timed "$step" $step
    done
}
