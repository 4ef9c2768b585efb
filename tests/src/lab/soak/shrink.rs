//! Cuts the steps of a failing run down to those that the failure needs.

use std::io;

/// Returns a part of `steps` that still fails, and from which no single step can be left out. Tries to leave out long
/// runs of steps first, beginning at the end.
///
/// # Errors
/// Passes on the errors of `fails`.
pub fn shrink(mut steps: Vec<usize>, mut fails: impl FnMut(&[usize]) -> io::Result<bool>) -> io::Result<Vec<usize>> {
    let mut length = steps.len().div_ceil(2);
    while length > 0 {
        let mut end = steps.len();
        while end > 0 {
            let start = end.saturating_sub(length);
            let rest = [&steps[..start], &steps[end..]].concat();
            if fails(&rest)? {
                steps = rest;
            }
            end = start;
        }
        length /= 2;
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_that_a_failure_needs_are_left() {
        for needed in [vec![], vec![20], vec![3, 4], vec![1, 9, 17]] {
            let fails = |steps: &[usize]| Ok(needed.iter().all(|step| steps.contains(step)));
            assert_eq!(shrink((1..=20).collect(), fails).unwrap(), needed);
        }
    }
}
