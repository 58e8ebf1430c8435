#!/usr/bin/env bash
# Runs a command on a Slurm cluster of three nodes, n1 to n3. It needs root.
#
# Usage: tests/clusters/cluster.sh COMMAND...
#
# The nodes are namespaces with no route to the outside. Their processes, networks and mounts are removed when the
# command exits, for any reason. So is the command's working directory, /run/home, which is in memory.
set -euo pipefail

if [ "$1" != --inside ]; then
    trap 'exit 130' INT TERM HUP
    setpriv --pdeathsig KILL \
        unshare --mount --uts --net --pid --fork --kill-child --mount-proc "$0" --inside "$@" <&0 &
    cluster=$!
    trap 'kill -KILL "$cluster" 2>/dev/null || true' EXIT
    wait "$cluster"
    exit
fi

mount -t tmpfs none /run
mount -t tmpfs none /etc/slurm
mkdir /run/hosts /run/munge /run/slurm /run/home /run/tmp

# The command and the Slurm controller run on n0.
hostname n0
ip link set lo up
ip link add lan up type bridge
ip address add 10.78.0.10/24 dev lan
for n in n1 n2 n3; do
    touch "/run/hosts/$n.net" "/run/hosts/$n.name"
    unshare --net="/run/hosts/$n.net" --uts="/run/hosts/$n.name" hostname "$n"
    ip link add "$n" up master lan type veth peer name eth0 netns "/run/hosts/$n.net"
    nsenter --net="/run/hosts/$n.net" sh -ec "
        ip link set lo up
        ip address add 10.78.0.1${n#n}/24 dev eth0
        ip link set eth0 up"
done
printf '%s\n' '127.0.0.1 localhost' '10.78.0.10 n0' '10.78.0.11 n1' '10.78.0.12 n2' '10.78.0.13 n3' >/run/hosts/names
mount --bind /run/hosts/names /etc/hosts
mount --bind /dev/null /etc/resolv.conf

echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf
cat >/etc/slurm/slurm.conf <<'END'
ClusterName=tests
SlurmctldHost=n0
SlurmUser=root
StateSaveLocation=/run/slurm
SlurmctldPidFile=/run/slurm/n0.pid
SlurmctldLogFile=/run/slurm/n0.log
SlurmdPidFile=/run/slurm/%n.pid
SlurmdLogFile=/run/slurm/%n.log
SlurmdSpoolDir=/run/slurm/%n
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
NodeName=n[1-3] CPUs=2 RealMemory=1000
# Jobs in the partition `high` preempt those in `low`.
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=low Nodes=ALL Default=YES PriorityTier=1
PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=OFF
# A requeued job waits until its credentials expire. The default is 2 minutes, and the minimum is 5 s.
AuthInfo=cred_expire=5
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
END
(umask 077 && head -c 128 /dev/urandom >/run/munge/key)
munged --force --key-file=/run/munge/key --seed-file=/run/munge/seed --pid-file=/run/munge/pid --log-file=/run/munge/log
slurmctld
for n in n1 n2 n3; do
    nsenter --net="/run/hosts/$n.net" --uts="/run/hosts/$n.name" \
        unshare --pid --fork --mount-proc sh -c "mount -t tmpfs none /run/tmp; exec slurmd -D -N $n" 2>/dev/null &
done
until [ "$(sinfo --noheader --states=idle --format=%D)" = 3 ]; do sleep 0.1; done

cd /run/home
"${@:2}"
