//! How a statically linked program looks up hosts and users.
//!
//! glibc would load the modules that `/etc/nsswitch.conf` names, and those are made for the machine's glibc, not for
//! the one in this program. Files and DNS are built in.

use std::ffi::{c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Must be called before any thread starts.
pub fn use_built_in_sources() {
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")] {
        // SAFETY: both are C strings that live for ever, and no other thread looks anything up.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
