//! Takes the place of the crate `pkg-config`, which only the build script of `libudev-sys` calls.
//!
//! The real one needs the package `libudev-dev`. But a program can be linked to the library itself, which every machine with
//! udev has. A `[patch]` of the workspace says so in every build, also in `cargo install --git`, which reads no
//! `.cargo/config.toml` of the repository.

/// Tells Cargo to link `libudev.so.1`. Any other library is an error: a dependency that wants one needs the real crate.
pub fn find_library(name: &str) -> Result<(), String> {
    if name != "libudev" {
        return Err(format!(
            "zvolt replaces pkg-config by kernel/link-libudev, which does not know {name}"
        ));
    }
    println!("cargo:rustc-link-lib=dylib:+verbatim=libudev.so.1");
    Ok(())
}
