//! Functions of C libraries that are loaded at run time.

/// Declares a table of functions, each with the name of its symbol.
macro_rules! functions {
    ($table:ident { $(fn $symbol:ident($($arg:ty),*) $(-> $ret:ty)?;)* }) => {
        pub(super) struct $table {
            $($symbol: unsafe extern "C" fn($($arg),*) $(-> $ret)?,)*
        }

        impl $table {
            pub(super) fn resolve(library: &libloading::Library) -> Result<Self, libloading::Error> {
                Ok(Self {
                    $($symbol: {
                        // SAFETY: the type is the prototype in the library's header.
                        let symbol = unsafe {
                            library.get::<unsafe extern "C" fn($($arg),*) $(-> $ret)?>(stringify!($symbol))
                        }?;
                        *symbol
                    },)*
                })
            }
        }
    };
}
pub(crate) use functions;
