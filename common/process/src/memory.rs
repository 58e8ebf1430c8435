//! Configures the system allocator to retain freed memory, because subsequent packets will need it again.

use std::os::unix::process::CommandExt;

/// The environment variables that tune glibc's allocator.
///
/// By default, glibc returns the top of a heap to the system once 128 KiB of it are free, and then faults it
/// back in page by page. Packet memory is constantly allocated and freed, so a server would take a page fault
/// for every 4 KiB received.
///
/// Buffers of 128 KiB or more are still returned immediately, and are pooled where they are needed often.
/// With that threshold at 512 KiB, heap fragmentation cost 140 KiB per idle session.
const ALLOCATOR_SETTINGS: [(&str, &str); 2] =
    [("MALLOC_TRIM_THRESHOLD_", "67108864"), ("MALLOC_MMAP_THRESHOLD_", "131072")];

/// The allocator settings for a server of collective operations, which would otherwise map fresh pages for
/// each chunk of up to 512 KiB.
const COLLECTIVE_ALLOCATOR_SETTINGS: [(&str, &str); 2] =
    [ALLOCATOR_SETTINGS[0], ("MALLOC_MMAP_THRESHOLD_", "1048576")];

/// Returns the environment variables that tune the allocator of a child process. The list is empty if this
/// process's environment already configures the allocator, or the allocator is not glibc's.
pub fn allocator_env_vars(serves_chunks: bool) -> &'static [(&'static str, &'static str)] {
    let is_set = |name: &str| std::env::var_os(name).is_some();
    let is_glibc = cfg!(all(target_os = "linux", target_env = "gnu"));
    match !is_glibc || is_set("GLIBC_TUNABLES") || ALLOCATOR_SETTINGS.iter().any(|(name, _)| is_set(name)) {
        true => &[],
        false if serves_chunks => &COLLECTIVE_ALLOCATOR_SETTINGS,
        false => &ALLOCATOR_SETTINGS,
    }
}

/// Re-executes this program in the same process, with an allocator that retains up to 64 MiB of free memory
/// at the top of each heap. This must be called first.
///
/// Does nothing if the environment already configures the allocator, the allocator is not glibc's, or `exec`
/// fails. Only performance is affected in those cases.
pub(crate) fn reexec_with_allocator_settings() {
    if allocator_env_vars(false).is_empty() {
        return;
    }
    let Ok(program) = std::env::current_exe() else { return };
    let mut arguments = std::env::args_os();
    let mut command = std::process::Command::new(program);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    // `exec` returns only if it fails.
    let _ = command.args(arguments).envs(ALLOCATOR_SETTINGS).exec();
}
