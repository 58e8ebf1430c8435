//! Passes the linker arguments that a Python extension module needs on macOS.

fn main() {
    // The interpreter provides Python's symbols when it loads the module. Apple's linker rejects them by default.
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "macos") {
        println!("cargo::rustc-cdylib-link-arg=-undefined");
        println!("cargo::rustc-cdylib-link-arg=dynamic_lookup");
    }
    println!("cargo::rerun-if-changed=build.rs");
}
