//! Tells the system's scheduler that this process computes, and that no user waits for its next reaction.

/// From now on a thread of this process that wakes up does not preempt a running one, as with Linux's batch
/// jobs (`SCHED_BATCH`, sched(7)). Where workers and servers share cores, a sender then writes all of its
/// datagrams before the receiver reads them together, instead of one after the other. Threads that are
/// started later inherit this. Does nothing if the process was given another policy than the default, or if
/// the system has none of this kind.
pub(crate) fn enable_batch_scheduling() {
    #[cfg(target_os = "linux")]
    {
        use preempt_rt::sched::{Pid, Scheduler, SchedulerParams, get_scheduler, set_scheduler};

        let own = Pid::current_thread();
        if matches!(get_scheduler(own), Ok(Scheduler::SCHED_NORMAL)) {
            // If the system refuses, the program is only slower.
            let _ = set_scheduler(own, Scheduler::SCHED_BATCH, SchedulerParams { priority: 0 });
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use preempt_rt::sched::{Pid, Scheduler, get_scheduler};

    #[test]
    fn later_threads_inherit_batch_scheduling() {
        let policy = || get_scheduler(Pid::current_thread()).unwrap();
        let found = std::thread::spawn(move || {
            super::enable_batch_scheduling();
            (policy(), std::thread::spawn(policy).join().unwrap())
        });
        assert_eq!(found.join().unwrap(), (Scheduler::SCHED_BATCH, Scheduler::SCHED_BATCH));
    }
}
