//! Passes arguments to the linker.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // No symbol may be left for the program to provide. The VFS and its thread outlive `dlclose`.
    println!("cargo:rustc-cdylib-link-arg=-Wl,-z,defs,-z,nodelete");
}
