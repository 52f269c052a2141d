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
        "the files of a run are those that `palyra run get {0}` lists";
    856 PieceOrder Conflict:
        "the next piece of file {0} begins at {1}, not {2}",
        "go on from {1}";
    857 FileDigest Invalid:
        "file {0} has the digest {1}: it was dropped",
        "send the file again from its beginning";
    858 FilesFull Exhausted:
        "files of {0} bytes are kept for runs that have not ended, and {1} is the limit",
        "wait until some runs end, or cancel them: `palyra run ls`";
    859 NoSuchLease NotFound:
        "there is no lease {0}",
        "run `palyra lease ls`";
    860 FenceStale Conflict:
        "the fence of {0} is {1}, and the message carries {2}",
        "end what runs under fence {2}: it is not leased any more";
    861 LeaseOver Expired:
        "lease {0} is {1}: {2}",
        "end what runs under it, clean up, and report it";
    862 SessionStale Conflict:
        "{0} is bound to session {1}, not {2}",
        "attach again and report what is held";
    863 LeaseForeign Denied:
        "lease {0} belongs to another worker",
        "report of your own leases only";
    864 OutputMissing Precondition:
        "output {0} of run {1} has not arrived",
        "send its pieces first, under the fence of the lease";
    865 TooManyRuns Exhausted:
        "{0} runs have not ended, and {1} is the limit",
        "wait until some end, or cancel them: `palyra run ls`";
    866 RunsFull Exhausted:
        "runs of {0} bytes have not ended, and {1} is the limit",
        "wait until some end, or cancel them: `palyra run ls`";
    867 BadRunTime Invalid:
        "a {0} of {1} ms is out of range",
        "ask for {2} to {3} ms",
        displayed "a {0} of {1~} is out of range",
        "choose from {2~} to {3~}";
    868 RunTakesNoInput Conflict:
        "run {0} is {1}: it takes no input",
        "run `palyra run get {0}`";
}
