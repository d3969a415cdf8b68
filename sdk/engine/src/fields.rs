//! Reads and writes properties whose names are constants.
//!
//! rquickjs hashes and looks up a name on every access, which costs more than the access. A [`Field`] does that once.

use std::sync::atomic::{AtomicU32, Ordering};

use rquickjs::qjs::{self, JSAtom, JSContext};
use rquickjs::{Error, Object, Result, Value};

/// Creates the [`Field`] with this name, which must be ASCII.
macro_rules! field {
    ($name:expr) => {{
        static ATOM: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(rquickjs::qjs::JS_ATOM_NULL);
        $crate::fields::Field { name: $name, atom: &ATOM }
    }};
}

pub(crate) use field;

#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    /// The interned name, once it has been used. It is never freed, and an instance has only one runtime.
    pub(crate) atom: &'static AtomicU32,
}

impl Field {
    pub(crate) fn get<'js>(self, object: &Object<'js>) -> Result<Value<'js>> {
        let context = object.ctx().as_raw().as_ptr();
        // SAFETY: the object keeps its context alive. The result is a new reference, or an exception.
        unsafe {
            let value = qjs::JS_GetProperty(context, object.as_raw(), self.intern(context));
            if qjs::JS_IsException(value) {
                return Err(Error::Exception);
            }
            Ok(Value::from_raw(object.ctx().clone(), value))
        }
    }

    pub(crate) fn set<'js>(self, object: &Object<'js>, value: &Value<'js>) -> Result<()> {
        let context = object.ctx().as_raw().as_ptr();
        // SAFETY: the object keeps its context alive. The call consumes the new reference to the value.
        let status = unsafe {
            let value = qjs::JS_DupValue(context, value.as_raw());
            qjs::JS_SetProperty(context, object.as_raw(), self.intern(context), value)
        };
        if status < 0 { Err(Error::Exception) } else { Ok(()) }
    }

    /// # Safety
    ///
    /// `context` must be alive.
    unsafe fn intern(self, context: *mut JSContext) -> JSAtom {
        if self.atom.load(Ordering::Relaxed) == qjs::JS_ATOM_NULL {
            // This cannot fail, because our allocator never returns null.
            let atom = unsafe { qjs::JS_NewAtomLen(context, self.name.as_ptr().cast(), self.name.len() as _) };
            self.atom.store(atom, Ordering::Relaxed);
        }
        self.atom.load(Ordering::Relaxed)
    }
}
