//! Refusals about the files of jobs.

use super::refusals;

refusals! {
    2580 FileNotDeclared Invalid:
        "{0} on {1} takes no file named {2}; it takes {3}",
        "give each file as --file NAME=PATH; `palyra node get NODE` lists the files of each capability";
    2581 FileMissing Invalid:
        "{0} on {1} needs the file {2}",
        "add --file {2}=PATH";
    2582 FileTooLarge Invalid:
        "the file {2} has {3} bytes, but {0} on {1} accepts at most {4}",
        "send a smaller file, or ask the machine's owner to raise `max_size` in the capability file";
    2583 NoFilesDeclared Precondition:
        "{0} on {1} declares no {2} files",
        "declare them in the machine's capability file. Its agent and all replicas must support files: see \
         `palyra node get NODE` and `palyra cluster status`";
    2584 FilesForeign Denied:
        "the files of {0} belong to {1}",
        "ask their owner or an admin, or have the access policy permit Action::\"read_files\"";
}
