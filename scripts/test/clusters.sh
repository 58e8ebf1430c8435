# The `clusters` part of scripts/test.sh.
# shellcheck shell=bash

# on_clusters TIMEOUT_S TEST...: runs each test on its own three-node Slurm cluster. A test is a file in tests/clusters,
# followed by its arguments.
on_clusters() {
    export PATH="$target/clusters/bin:$PATH"
    # shellcheck disable=SC2016 # The inner shell splits the test into words.
    in_parallel clusters: "$BASH" -c 'exec timeout "$1" tests/clusters/cluster.sh python "$PWD"/tests/clusters/$2' \
        bash "$1" -- "${@:2}"
}

cluster_tests() {
    if ! can_create_hosts || ! has slurmctld || ! has munged; then
        skip "clusters: all tests" "needs root on Linux, Slurm, MUNGE and iproute2"
        return
    fi
    needs "clusters: all tests" "$programs_step" "setup: target/clusters" || return 0
    step "clusters: build and install the wheel" install_wheel clusters
    needs "clusters: all tests" "clusters: build and install the wheel" || return 0
    step "clusters: Slurm, Kubernetes and Optuna" on_clusters 300 "slurm.py preemption" on_kubernetes.py "tuning.py optuna"
    if "$all"; then
        step "clusters: time limit and Ray Tune" on_clusters 300 "slurm.py time-limit" "tuning.py ray"
        step "clusters: windlass.ray" on_clusters 300 on_ray.py
        step "clusters: speedup of tuning" on_clusters 1800 "tuning.py table"
    fi
}
