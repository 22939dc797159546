//! Named networks (control.md 11).

mod names;
