//! The names that public methods had in earlier releases.

use crate::Name;
use crate::fact::Packed;

#[doc(hidden)]
impl Name {
    #[deprecated(note = "use `truncated_from`")]
    pub fn cut(bytes: &[u8]) -> Self {
        Self::truncated_from(bytes)
    }
}

#[doc(hidden)]
impl Packed {
    #[deprecated(note = "use `for_each_reference`")]
    pub fn needs(&self, each: &mut dyn FnMut(u64, u64)) {
        self.for_each_reference(each);
    }
}
