//! Sets of bytes, including those of POSIX classes, escapes and Unicode properties. As in Erlang's
//! `re`, bytes above 127 count as Latin-1.
//!
//! Ranges are written as pairs of bytes in a string: `b"09__"` means `0` to `9`, and `_` alone.

use super::engine::INNER_NEWLINE;

/// A set of byte values, with one flag for each value.
#[derive(Clone, Copy)]
pub(super) struct ByteSet([bool; 256]);

/// The Latin-1 letters. This and the following tables list the first and last byte of each range.
const LETTERS: &[u8] = b"AZaz\xaa\xaa\xb5\xb5\xba\xba\xc0\xd6\xd8\xf6\xf8\xff";
const UPPER: &[u8] = b"AZ\xc0\xd6\xd8\xde";
const CONTROL: &[u8] = b"\x00\x1f\x7f\x9f";

/// The Unicode general categories that have members in Latin-1.
const CATEGORIES: [(&[u8], &[u8]); 19] = [
    (b"Cc", CONTROL),
    (b"Cf", b"\xad\xad"),
    (b"Ll", b"az\xb5\xb5\xdf\xf6\xf8\xff"),
    (b"Lo", b"\xaa\xaa\xba\xba"),
    (b"Lu", UPPER),
    (b"Nd", b"09"),
    (b"No", b"\xb2\xb3\xb9\xb9\xbc\xbe"),
    (b"Pc", b"__"),
    (b"Pd", b"--"),
    (b"Pe", b"))]]}}"),
    (b"Pf", b"\xbb\xbb"),
    (b"Pi", b"\xab\xab"),
    (b"Po", b"!#%'**,,./:;?@\\\\\xa1\xa1\xa7\xa7\xb6\xb7\xbf\xbf"),
    (b"Ps", b"(([[{{"),
    (b"Sc", b"$$\xa2\xa5"),
    (b"Sk", b"^^``\xa8\xa8\xaf\xaf\xb4\xb4\xb8\xb8"),
    (b"Sm", b"++<>||~~\xac\xac\xb1\xb1\xd7\xd7\xf7\xf7"),
    (b"So", b"\xa6\xa6\xa9\xa9\xae\xae\xb0\xb0"),
    (b"Zs", b"  \xa0\xa0"),
];

/// The Unicode general categories that have no members in Latin-1.
const EMPTY_CATEGORIES: [&[u8]; 12] = [
    b"Cn", b"Co", b"Cs", b"Lm", b"Lt", b"M", b"Mc", b"Me", b"Mn", b"Nl", b"Zl", b"Zp",
];

/// In Latin-1, the two cases of a letter differ only in this bit.
const CASE_BIT: u8 = 0x20;

impl ByteSet {
    pub(super) const EMPTY: Self = Self([false; 256]);
    pub(super) const ALL: Self = Self([true; 256]);

    fn from_fn(is_member: impl Fn(u8) -> bool) -> Self {
        Self(std::array::from_fn(|at| {
            u8::try_from(at).is_ok_and(&is_member)
        }))
    }

    pub(super) fn single(byte: u8) -> Self {
        Self::from_ranges(&[byte, byte])
    }

    /// Creates a set from pairs of bytes, each the first and last byte of a range.
    pub(super) fn from_ranges(ranges: &[u8]) -> Self {
        let (ranges, _) = ranges.as_chunks();
        Self::from_fn(|byte| {
            ranges
                .iter()
                .any(|&[low, high]| (low..=high).contains(&byte))
        })
    }

    pub(super) fn word_characters() -> Self {
        Self::from_ranges(LETTERS).union(&Self::from_ranges(b"09__"))
    }

    /// Returns the bytes that an escape such as `\d` or `\D` matches.
    pub(super) fn from_escape_letter(letter: u8) -> Option<Self> {
        let set = match letter.to_ascii_lowercase() {
            b'd' => Self::from_ranges(b"09"),
            b'h' => Self::from_ranges(b"\t\t  \xa0\xa0"),
            b's' => Self::from_ranges(b"\t\r  "),
            b'v' => Self::from_ranges(b"\n\r\x85\x85"),
            b'w' => Self::word_characters(),
            _ => return None,
        };
        Some(set.negated_if(letter.is_ascii_uppercase()))
    }

    /// Returns the bytes that the POSIX class `[:name:]` matches.
    pub(super) fn from_posix_class(name: &[u8], is_caseless: bool) -> Option<Self> {
        Some(match name {
            b"alnum" => Self::from_ranges(LETTERS).union(&Self::from_ranges(b"09")),
            b"alpha" => Self::from_ranges(LETTERS),
            // Erlang's `re` includes the Latin-1 characters above 127 in this class.
            b"ascii" => Self::ALL,
            b"blank" => Self::from_ranges(b"\t\t  "),
            b"cntrl" => Self::from_ranges(CONTROL),
            b"digit" => Self::from_ranges(b"09"),
            b"graph" => Self::from_ranges(b"!~\xa0\xff"),
            b"lower" | b"upper" if is_caseless => Self::from_ranges(LETTERS),
            b"lower" => Self::from_ranges(b"az\xaa\xaa\xb5\xb5\xba\xba\xdf\xf6\xf8\xff"),
            b"print" => Self::from_ranges(b" ~\xa0\xff"),
            b"punct" => {
                Self::from_ranges(b"!/:@[`{~\xa0\xa9\xab\xb4\xb6\xb9\xbb\xbf\xd7\xd7\xf7\xf7")
            }
            b"space" => Self::from_ranges(b"\t\r  "),
            b"upper" => Self::from_ranges(UPPER),
            b"word" => Self::word_characters(),
            b"xdigit" => Self::from_ranges(b"09AFaf"),
            _ => return None,
        })
    }

    /// Returns the bytes that the Unicode property `\p{name}` matches.
    pub(super) fn from_unicode_property(name: &[u8]) -> Option<Self> {
        match name {
            b"" => None,
            b"Any" => Some(Self::ALL),
            b"L&" => Some(Self::from_unicode_property(b"Ll")?.union(&Self::from_ranges(UPPER))),
            b"Latin" => Some(Self::from_ranges(
                b"AZaz\xaa\xaa\xba\xba\xc0\xd6\xd8\xf6\xf8\xff",
            )),
            _ if EMPTY_CATEGORIES.contains(&name) => Some(Self::EMPTY),
            _ => CATEGORIES
                .iter()
                .filter(|(category, _)| category.starts_with(name))
                .map(|(_, ranges)| Self::from_ranges(ranges))
                .reduce(|set, category| set.union(&category)),
        }
    }

    fn contains(&self, byte: u8) -> bool {
        self.0.get(usize::from(byte)) == Some(&true)
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::from_fn(|byte| self.contains(byte) || other.contains(byte))
    }

    pub(super) fn complement(&self) -> Self {
        Self(self.0.map(|is_member| !is_member))
    }

    pub(super) fn negated_if(&self, is_negated: bool) -> Self {
        if is_negated { self.complement() } else { *self }
    }

    /// A range of bytes, with the other case of each letter if `is_caseless`.
    pub(super) fn range(low: u8, high: u8, is_caseless: bool) -> Self {
        let is_member = |byte| (low..=high).contains(&byte);

        let has_case =
            |byte: u8| matches!(byte & !CASE_BIT, b'A'..=b'Z' | 0xc0..=0xd6 | 0xd8..=0xde);
        Self::from_fn(|byte| {
            let is_other_case = is_caseless && has_case(byte) && is_member(byte ^ CASE_BIT);
            is_member(byte) || is_other_case
        })
    }

    /// Formats the set in the syntax of the regex engines.
    pub(super) fn to_regex_syntax(self) -> String {
        let bytes: Vec<u8> = (0..=u8::MAX).filter(|byte| self.contains(*byte)).collect();
        let runs = bytes.chunk_by(|a, b| a + 1 == *b);
        let mut ranges: Vec<_> = runs
            .filter_map(|run| Some((run.first()?, run.last()?)))
            .map(|(low, high)| format!(r"\x{low:02x}-\x{high:02x}"))
            .collect();
        // The engine replaces newlines inside a name with `INNER_NEWLINE` before it matches.
        if self.contains(b'\n') {
            ranges.push(INNER_NEWLINE.to_string());
        }
        match bytes.as_slice() {
            // An empty set becomes a character that no name contains, so it never matches.
            [] => r"\x{101}".to_owned(),
            [byte] if *byte != b'\n' => format!(r"\x{byte:02x}"),
            _ => format!("[{}]", ranges.concat()),
        }
    }
}
