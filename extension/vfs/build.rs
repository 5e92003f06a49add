//! Sets two linker options for the loadable SQLite extension `vfs.so`.
//!
//! `-z defs` turns undefined symbols into link errors, so that the extension never depends on symbols of the
//! application that loads it. `-z nodelete` keeps the extension in memory after `dlclose`. SQLite unloads an
//! extension when the connection that loaded it closes, but our VFS stays registered and our threads keep
//! running.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-z,defs,-z,nodelete");
}
