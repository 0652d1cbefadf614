//! The public Rust items of each release still exist. The test is that this module compiles.
#![expect(deprecated, reason = "renamed items keep their released names")]
#![expect(unused_imports, reason = "that they resolve is the test")]
#![expect(elided_lifetimes_in_paths, reason = "the lists name no lifetimes")]

// The types that stand for the type parameters in the lists.
type D = menzil_journal::OsDisk;
type T = ();

macro_rules! item {
    ($path:path) => {
        const _: () = {
            use $path as _;
        };
    };
}

macro_rules! variants {
    ($path:path [$($parameter:ident)*] $($name:ident)*) => {
        const _: () = {
            use $path as Item;
            let _ = |item: &Item<$(super::$parameter),*>| [$(matches!(item, Item::$name { .. })),*];
        };
    };
}

macro_rules! fields {
    ($path:path [$($parameter:ident)*] $($name:ident)*) => {
        const _: () = {
            use $path as Item;
            let _ = |item: &Item<$(super::$parameter),*>| { $(let _ = &item.$name;)* };
        };
    };
}

macro_rules! methods {
    ($path:path [] $($name:ident)*) => {
        const _: fn() = || {
            use $path as Item;
            $(let _ = Item::$name;)*
        };
    };
    ($path:path [$parameter:ident] $($name:ident)*) => {
        const _: fn() = || {
            use $path as Item;
            $(let _ = Item::<super::$parameter>::$name;)*
        };
    };
}

macro_rules! trait_methods {
    ($path:path [] $($name:ident)*) => {
        const _: () = {
            fn _check<Item: $path>() { $(let _ = Item::$name;)* }
        };
    };
}

macro_rules! trait_types {
    ($path:path [] $($name:ident)*) => {
        const _: () = {
            fn _check<Item: $path>() { $(let _: Item::$name;)* }
        };
    };
}

/// `generic.rs` calls these methods.
macro_rules! generic {
    ($path:path [$($parameter:ident)*] $($name:ident)*) => {
        item!($path);
    };
}

mod generic;
#[rustfmt::skip]
mod v0_1_0;
#[rustfmt::skip]
mod v0_2_0;
#[rustfmt::skip]
mod v0_3_0;
