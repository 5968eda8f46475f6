"""A command prefix that kills a child process when the test process exits, even if that is killed."""

MORTAL = ("setpriv", "--pdeathsig", "KILL", "--")
