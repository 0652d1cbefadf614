//! Wrappers for the C library calls that no dependency provides. They have their own crate so that
//! every other crate can forbid `unsafe`.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;

/// Returns free heap pages to the operating system. glibc otherwise keeps those that lie between
/// used pages, so resident memory would stay at its peak after the queues have drained.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature of malloc_trim(3), which is thread-safe and accepts any
        // value.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// Limits the free memory that each arena of the heap keeps at its end. glibc otherwise keeps up to
/// 64 MiB there, which [`trim`] returns only for the main thread's arena.
pub fn limit_free_bytes_per_arena(bytes: i32) {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature of mallopt(3), which takes the allocator's lock and ignores
        // invalid values.
        unsafe extern "C" {
            safe fn mallopt(parameter: std::ffi::c_int, value: std::ffi::c_int) -> std::ffi::c_int;
        }
        // Setting either threshold ends glibc's adjustment of both. This is the ratio that it uses.
        mallopt(libc::M_TRIM_THRESHOLD, bytes);
        mallopt(libc::M_MMAP_THRESHOLD, bytes / 2);
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let _ = bytes;
}

/// Sets `SO_RCVLOWAT`, so that the socket becomes readable only when `bytes` have arrived. Returns
/// whether the option was set.
///
/// Only Linux 4.18 and later wake a reader when this threshold is lowered, so this does nothing on
/// other systems.
pub fn set_receive_low_water(socket: BorrowedFd<'_>, bytes: u16) -> bool {
    use std::os::fd::AsRawFd as _;

    if !*WAKES_ON_LOWERING {
        return false;
    }

    let bytes = libc::c_int::from(bytes);
    let value = (&raw const bytes).cast();
    let length = size_of_val(&bytes) as libc::socklen_t;
    // SAFETY: the descriptor is open, and `value` points to `length` bytes that outlive the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            value,
            length,
        )
    };
    result == 0
}

/// Whether the kernel is Linux 4.18 or later.
static WAKES_ON_LOWERING: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    (major, minor) >= (4, 18)
});
