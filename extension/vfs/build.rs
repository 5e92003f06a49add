//! Chooses the parts of the library that make up the extension. They are no features of this package, because
//! none of them is optional.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-check-cfg=cfg(extension)");
    println!("cargo:rustc-check-cfg=cfg(feature, values(any()))");
    for part in ["extension", "feature=\"client\"", "feature=\"tls\""] {
        println!("cargo:rustc-cfg={part}");
    }
    // No symbol may be left for the program to provide. The VFS and its thread outlive `dlclose`.
    println!("cargo:rustc-cdylib-link-arg=-Wl,-z,defs,-z,nodelete");
}
