//! A replacement for `collect` that generates less code for B-tree maps and sets.

/// Builds a map or set by inserting entries one at a time.
///
/// `collect` sorts the entries first, which instantiates a sorting algorithm for every entry type.
/// That costs 4 KB per type, or 0.4 MB for the whole binary.
pub(crate) trait Gather: Iterator + Sized {
    fn gather<C>(self) -> C
    where
        C: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>,
    {
        let mut all = C::default();
        all.extend(self);
        all
    }
}

impl<I: Iterator> Gather for I {}
