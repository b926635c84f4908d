//! Substitutes for methods of the standard library that are newer than the library's `rust-version`.

use std::collections::VecDeque;

/// `VecDeque::pop_front_if` and `pop_back_if`, which need Rust 1.93.
pub trait TakeIf<T> {
    /// Removes and returns the first element if it matches.
    fn take_front_if(&mut self, matches: impl FnOnce(&T) -> bool) -> Option<T>;

    /// Removes and returns the last element if it matches.
    fn take_back_if(&mut self, matches: impl FnOnce(&T) -> bool) -> Option<T>;
}

impl<T> TakeIf<T> for VecDeque<T> {
    #[inline]
    fn take_front_if(&mut self, matches: impl FnOnce(&T) -> bool) -> Option<T> {
        if matches(self.front()?) { self.pop_front() } else { None }
    }

    #[inline]
    fn take_back_if(&mut self, matches: impl FnOnce(&T) -> bool) -> Option<T> {
        if matches(self.back()?) { self.pop_back() } else { None }
    }
}

/// `str::floor_char_boundary`, which needs Rust 1.91.
#[must_use]
pub fn floor_char_boundary(text: &str, index: usize) -> usize {
    (0..=index.min(text.len())).rfind(|index| text.is_char_boundary(*index)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boundary_never_splits_a_character() {
        let boundaries: Vec<_> = (0..6).map(|index| floor_char_boundary("a€", index)).collect();
        assert_eq!(boundaries, [0, 1, 1, 1, 4, 4]);
    }
}
