//! Refusals about runs and leases.

use super::refusals;

refusals! {
    850 NoSuchRun NotFound:
        "there is no run {0}",
        "run `palyra run ls`";
    851 RunExists Conflict:
        "a run {0} exists already",
        "run `palyra run get {0}`; another run needs a grant of its own";
    852 RunEnded Conflict:
        "run {0} has ended: {1}",
        "run `palyra run get {0}`";
    853 BadManifest Invalid:
        "the list of {0} files is refused: {1}",
        "list each file once, by path: relative, without `..`, with its SHA-256 and size";
    854 BadScope Invalid:
        "the scope is refused: {0}",
        "name a workspace of the worker, and paths in it: relative, without `..`, each once";
    855 NoSuchFile NotFound:
        "run {0} has no file {1}",
        "`palyra run get {0}` lists the files of the run";
    856 PieceOrder Conflict:
        "the next piece of file {0} begins at {1}, not {2}",
        "resume from offset {1}",
        displayed "the next chunk of file {0} must begin at offset {1}, not {2}";
    857 FileDigest Invalid:
        "file {0} has the digest {1}: it was dropped",
        "send the file again from its beginning",
        displayed "file {0} was discarded because its contents have the digest {1}";
    858 FilesFull Exhausted:
        "files of {0} bytes are kept for runs that have not ended, and {1} is the limit",
        "wait until some runs finish, or cancel them: `palyra run ls`",
        displayed "the files of unfinished runs take {0} bytes; the limit is {1}";
    859 NoSuchLease NotFound:
        "there is no lease {0}",
        "run `palyra lease ls`";
    860 FenceStale Conflict:
        "the fence of {0} is {1}, and the message carries {2}",
        "stop the work with fencing token {2}: its lease is not valid",
        displayed "the fencing token of {0} is {1}, but the message has {2}";
    861 LeaseOver Expired:
        "lease {0} is {1}: {2}",
        "stop the lease's work, clean up, and report the cleanup";
    862 SessionStale Conflict:
        "{0} is bound to session {1}, not {2}",
        "attach again and report the leases that the worker holds";
    863 LeaseForeign Denied:
        "lease {0} belongs to another worker",
        "report only on this worker's leases";
    864 OutputMissing Precondition:
        "output {0} of run {1} has not arrived",
        "upload the file first, with the lease's fencing token";
    865 TooManyRuns Exhausted:
        "{0} runs have not ended, and {1} is the limit",
        "wait until some finish, or cancel them: `palyra run ls`",
        displayed "{0} runs are unfinished; the limit is {1}";
    866 RunsFull Exhausted:
        "runs of {0} bytes have not ended, and {1} is the limit",
        "wait until some finish, or cancel them: `palyra run ls`",
        displayed "unfinished runs take {0} bytes; the limit is {1}";
    867 BadRunTime Invalid:
        "a {0} of {1} ms is out of range",
        "ask for {2} to {3} ms",
        displayed "a {0} of {1~} is out of range",
        "choose from {2~} to {3~}";
    868 RunTakesNoInput Conflict:
        "run {0} is {1}: it takes no input",
        "run `palyra run get {0}`";
    2544 InputNotUploaded Precondition:
        "the inputs exceed 4 MiB for one file or 8 MiB in total, so they must be blobs, and you have no blob {0} of \
         {1} bytes",
        "the CLI of this release uploads them; with the API, first run `palyra blob put FILE` for each";
    2545 RunFileExpired Expired:
        "run {0} no longer has the file {1}",
        "a run keeps large files for 7 days after its end; start the run again";
    2546 RunFileUnreadable Precondition:
        "this replica cannot send the file {1} of run {0}: {2}",
        "`palyra run fetch {0} --output-dir DIR` tries every replica; `palyra blob ls --missing` lists lost files";
}
