//! A vector with a typed index, which prevents mixing up lane, endpoint and destination numbers.

use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

/// A zero-based index newtype.
pub(super) trait Idx: Copy {
    fn from_index(index: usize) -> Self;
    fn index(self) -> usize;
}

/// A `Vec<T>` indexed by `N`.
#[derive(Debug)]
pub(super) struct IndexVec<N, T> {
    items: Vec<T>,
    marker: PhantomData<N>,
}

impl<N: Idx, T> IndexVec<N, T> {
    pub(super) const fn new() -> Self {
        Self { items: Vec::new(), marker: PhantomData }
    }

    /// Returns the number that the next pushed item will get.
    pub(super) fn next_number(&self) -> N {
        N::from_index(self.items.len())
    }

    /// Appends an item and returns its number.
    pub(super) fn push(&mut self, item: T) -> N {
        let number = self.next_number();
        self.items.push(item);
        number
    }

    pub(super) fn get(&self, number: N) -> Option<&T> {
        self.items.get(number.index())
    }

    pub(super) fn get_mut(&mut self, number: N) -> Option<&mut T> {
        self.items.get_mut(number.index())
    }

    pub(super) fn as_slice(&self) -> &[T] {
        &self.items
    }

    /// Iterates over the valid numbers, starting at `from`.
    pub(super) fn numbers_from(&self, from: N) -> impl Iterator<Item = N> + use<N, T> {
        (from.index()..self.items.len()).map(N::from_index)
    }
}

impl<N, T> FromIterator<T> for IndexVec<N, T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self { items: items.into_iter().collect(), marker: PhantomData }
    }
}

impl<N: Idx, T> Index<N> for IndexVec<N, T> {
    type Output = T;

    fn index(&self, number: N) -> &T {
        &self.items[number.index()]
    }
}

impl<N: Idx, T> IndexMut<N> for IndexVec<N, T> {
    fn index_mut(&mut self, number: N) -> &mut T {
        &mut self.items[number.index()]
    }
}
