#!/bin/bash
# Trains on three nodes. Usage: sbatch train.sbatch [flags of `windlass train`]
# If the job is preempted or reaches its time limit, Slurm requeues it, and it resumes from its latest checkpoint.
#SBATCH --nodes=3 --ntasks-per-node=1 --cpus-per-task=2 --time=1:00:00
#SBATCH --requeue --signal=B:USR1@60 --open-mode=append

# SIGTERM makes Windlass save a checkpoint and exit. Requeueing any earlier would kill it after Slurm's KillWait.
checkpoint_and_requeue() {
    scancel --signal=TERM "$SLURM_JOB_ID"
    wait "$training" && exit 0
    scontrol requeue "$SLURM_JOB_ID"
}

# Slurm sends USR1 60 s before the time limit; allow more if a checkpoint takes longer.
# srun runs in the background so that the trap fires at once.
trap checkpoint_and_requeue USR1
srun --kill-on-bad-exit --cpus-per-task="$SLURM_CPUS_PER_TASK" windlass join "runs/$SLURM_JOB_ID" "$@" &
training=$!
wait "$training"
