//! Makes the system's allocator keep freed memory, since the next packets need as much again.

/// Settings of glibc's allocator.
///
/// By default glibc returns the end of a heap to the system when 128 KiB of it are free, and gets it back
/// page by page. Memory for packets is freed and allocated all the time, so a server would have a page fault
/// for every 4 KiB that arrive. Buffers from 128 KiB on are still returned at once; where they are needed
/// often they are pooled. When that began at 512 KiB, holes between other buffers came to 140 KiB for each
/// idle session.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const ALLOCATOR_SETTINGS: [(&str, &str); 2] =
    [("MALLOC_TRIM_THRESHOLD_", "67108864"), ("MALLOC_MMAP_THRESHOLD_", "131072")];

/// The same for a server of collective calls, whose chunks of up to 512 KiB would otherwise each be fresh pages.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const COLLECTIVE_ALLOCATOR_SETTINGS: [(&str, &str); 2] =
    [ALLOCATOR_SETTINGS[0], ("MALLOC_MMAP_THRESHOLD_", "1048576")];

/// The variables with these settings, for the environment of a program that is started. Empty if this
/// program's own environment already configures the allocator.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn allocator_env_vars(serves_chunks: bool) -> &'static [(&'static str, &'static str)] {
    let is_set = |name: &str| std::env::var_os(name).is_some();
    match is_set("GLIBC_TUNABLES") || ALLOCATOR_SETTINGS.iter().any(|(name, _)| is_set(name)) {
        true => &[],
        false if serves_chunks => &COLLECTIVE_ALLOCATOR_SETTINGS,
        false => &ALLOCATOR_SETTINGS,
    }
}

/// The allocator of this system has no such settings.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn allocator_env_vars(_serves_chunks: bool) -> &'static [(&'static str, &'static str)] {
    &[]
}

/// Starts this program anew, in the same process, with an allocator that keeps up to 64 MiB of free memory at
/// the end of each heap. Must be called first. Does nothing if the environment already configures the
/// allocator, if that is not glibc's, or if the system refuses: then the program is only slower.
pub(crate) fn reexec_with_allocator_settings() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::os::unix::process::CommandExt;

        if allocator_env_vars(false).is_empty() {
            return;
        }
        let Ok(program) = std::env::current_exe() else { return };
        let mut arguments = std::env::args_os();
        let mut command = std::process::Command::new(program);
        if let Some(name) = arguments.next() {
            command.arg0(name);
        }
        // `exec` returns only with an error.
        let _ = command.args(arguments).envs(ALLOCATOR_SETTINGS).exec();
    }
}
