//! The read budget of a log entry. Without it, an entry could need more memory or time than any member has, and a
//! committed entry cannot be skipped.

use cairn_model::error::KvReject;

/// The bytes that the commands of one entry have read so far.
pub(crate) struct Budget {
    /// The limit.
    most: u64,
    /// Read by applied commands.
    spent: u64,
    /// Read by refused commands before their refusal.
    vain: u64,
    /// Charged to the current command.
    own: u64,
}

impl Budget {
    /// Creates a budget of `most` bytes.
    pub(crate) fn of(most: u64) -> Self {
        Self { most, spent: 0, vain: 0, own: 0 }
    }

    /// The bytes that the entry's commands have read so far.
    pub(crate) fn read(&self) -> u64 {
        self.spent + self.vain
    }

    /// The bytes that the current command could still read if it were alone in its entry.
    ///
    /// # Errors
    /// Refused commands have already read more than the limit, so no further command is evaluated.
    pub(crate) fn left(&self) -> Result<u64, KvReject> {
        if self.vain > self.most { Err(KvReject::EntryFull) } else { Ok(self.most - self.own) }
    }

    /// Charges the current command for bytes that it will read.
    ///
    /// # Errors
    /// The command alone exceeds the limit, so it fits in no entry.
    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), KvReject> {
        let own = self.own + bytes;
        // Capped, because measuring a command stops at about the limit.
        self.own = own.min(self.most);
        if own > self.most { Err(KvReject::ReadsTooMuch(own)) } else { Ok(()) }
    }

    /// Checks that the current command's charge fits in the entry's remaining budget.
    ///
    /// # Errors
    /// Too little is left in this entry.
    pub(crate) fn admit(&self) -> Result<(), KvReject> {
        if self.spent + self.own > self.most { Err(KvReject::EntryFull) } else { Ok(()) }
    }

    /// Charges, admits and ends a plain read in one step.
    ///
    /// # Errors
    /// The read exceeds the limit or the remaining budget.
    pub(crate) fn spend(&mut self, bytes: u64) -> Result<(), KvReject> {
        let admitted = self.charge(bytes).and_then(|()| self.admit());
        self.end(admitted.is_ok());
        admitted
    }

    /// Ends the current command. `is_done` says whether it was applied or refused.
    pub(crate) fn end(&mut self, is_done: bool) {
        let own = std::mem::take(&mut self.own);
        *(if is_done { &mut self.spent } else { &mut self.vain }) += own;
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::limits::READ_BYTES_MAX;

    use super::*;

    fn carry_out(budget: &mut Budget, bytes: u64) -> Result<(), KvReject> {
        let done = budget.left().and_then(|_| budget.charge(bytes)).and_then(|()| budget.admit());
        budget.end(done.is_ok());
        done
    }

    #[test]
    fn commands_share_what_an_entry_may_read() {
        let mut budget = Budget::of(READ_BYTES_MAX);
        assert_eq!(carry_out(&mut budget, READ_BYTES_MAX + 1), Err(KvReject::ReadsTooMuch(READ_BYTES_MAX + 1)));
        assert_eq!(carry_out(&mut budget, READ_BYTES_MAX - 10), Ok(()));
        assert_eq!(carry_out(&mut budget, 10), Ok(()), "what is refused takes nothing from others");
        assert_eq!(carry_out(&mut budget, 11), Err(KvReject::EntryFull));
    }

    #[test]
    fn what_is_looked_at_in_vain_is_bounded_too() {
        let mut budget = Budget::of(READ_BYTES_MAX);
        let refusals = std::iter::from_fn(|| carry_out(&mut budget, READ_BYTES_MAX + 1).err());
        let weighed = refusals.take_while(|refusal| *refusal != KvReject::EntryFull).count();
        assert_eq!(weighed, 2);
        assert_eq!(carry_out(&mut budget, 1), Err(KvReject::EntryFull));
        assert_eq!(budget.spend(1), Ok(()), "what is not weighed is told");
    }
}
