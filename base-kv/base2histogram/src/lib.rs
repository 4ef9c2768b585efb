//! An empty package. Programs written for Hermod 0.3 patch `base2histogram` from this repository, and Cargo would fail
//! if it found no package of that name. They can remove the patch.
