//! The guest interface, generated from `wit/`. It is public only for [`crate::export!`].
#![allow(missing_docs, reason = "generated from wit/, which is documented")]

wit_bindgen::generate!({
    path: "wit",
    world: "connector",
    pub_export_macro: true,
    export_macro_name: "export_component",
    default_bindings_module: "forebay_sdk::bindings",
});
