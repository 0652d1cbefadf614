//! Calls of the C library that no dependency wraps, apart so that every other crate can forbid
//! `unsafe`.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;

/// Gives free pages of the heap back to the system. glibc keeps those that lie between pages in
/// use, so that a drained broker would look as large as it ever was.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: the signature of malloc_trim(3), which takes any number from any thread.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// Sets `SO_RCVLOWAT`: the socket counts as readable only with that many bytes. Returns whether it
/// did. Only Linux (since 4.18) wakes a reader when the mark is lowered, so other systems refuse.
pub fn set_receive_low_water(socket: BorrowedFd<'_>, bytes: u16) -> bool {
    use std::os::fd::AsRawFd as _;

    let bytes = libc::c_int::from(bytes);
    let value = (&raw const bytes).cast();
    let length = size_of_val(&bytes) as libc::socklen_t;
    let level = libc::SOL_SOCKET;
    let name = libc::SO_RCVLOWAT;
    // SAFETY: the descriptor is open, and `value` points to `length` bytes that outlive the call.
    *WAKES_ON_LOWERING
        && unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) } == 0
}

static WAKES_ON_LOWERING: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|n| n.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(4), Some(18))
});
