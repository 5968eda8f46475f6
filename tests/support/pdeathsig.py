"""Programs that tests start end with the tests, also where those are killed."""

MORTAL = ("setpriv", "--pdeathsig", "KILL", "--")
