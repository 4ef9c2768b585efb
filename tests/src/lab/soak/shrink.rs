//! Cuts the steps of a failing run down to those that the failure needs.

use super::steps::StepList;
use std::io;

/// Returns a list that still fails, without the steps and options of `list` that the failure does not need.
///
/// # Errors
/// Passes on the errors of `fails`.
pub fn shrink(list: &StepList, mut fails: impl FnMut(&StepList) -> io::Result<bool>) -> io::Result<StepList> {
    let list = list.only(&needed((1..=list.steps.len()).collect(), |numbers| fails(&list.only(numbers)))?);
    let with_options = |kept: &[usize]| {
        let (mut list, mut numbers) = (list.clone(), 0..);
        for step in [&mut list.cluster].into_iter().chain(&mut list.steps) {
            step.options.retain(|_| numbers.next().is_some_and(|number| kept.contains(&number)));
        }
        list
    };
    let count = list.steps.iter().chain([&list.cluster]).map(|step| step.options.len()).sum();
    Ok(with_options(&needed((0..count).collect(), |kept| fails(&with_options(kept)))?))
}

/// Returns a part of `steps` that still fails, and from which no single step can be left out. Tries to leave out long
/// runs of steps first, beginning at the end.
fn needed(mut steps: Vec<usize>, mut fails: impl FnMut(&[usize]) -> io::Result<bool>) -> io::Result<Vec<usize>> {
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
    fn options_that_a_failure_does_not_need_are_reset() {
        let list = "cluster nodes=5 http=yes\nkill\nrecover old=gone how=twice\nwait".parse().unwrap();
        let fails = |list: &StepList| Ok(["http=yes", "how=twice"].iter().all(|it| list.to_string().contains(it)));
        assert_eq!(shrink(&list, fails).unwrap().to_string(), "cluster http=yes\nrecover how=twice\n");
    }

    #[test]
    fn only_the_steps_that_a_failure_needs_are_left() {
        for needed in [vec![], vec![20], vec![3, 4], vec![1, 9, 17]] {
            let fails = |steps: &[usize]| Ok(needed.iter().all(|step| steps.contains(step)));
            assert_eq!(super::needed((1..=20).collect(), fails).unwrap(), needed);
        }
    }
}
