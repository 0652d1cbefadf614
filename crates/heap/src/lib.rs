//! One function of the C library, apart so that every other crate can forbid `unsafe`.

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
