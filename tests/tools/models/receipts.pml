/* SPDX-License-Identifier: MIT
 * Part of checked.pml: a vector is sent with its checksum, and resent until its receipt is
 * positive. */

/* The state of the transfer from rank 1 to the owner. */
byte sent, answered;
bool fits, again, garbled, written_over;

inline alter(what, how) {
  if
  :: altered < TRIES -> altered++; what = how
  :: true
  fi
}

inline send_vector() {
  do
  :: atomic { fits = !written_over; alter(fits, false); sent++ };
     written_over = !KEPT(KEEPS);
     if
     :: answered == sent
     :: failed -> goto leaves
     fi;
     if
     :: garbled || (again && sent == TRIES) ->
        assert(garbled || altered == TRIES); /* the rank blames the link */
        failed = true;
        goto leaves
     :: !garbled && again && sent < TRIES
     :: !garbled && !again -> break
     fi
  od
}

inline receive_vector() {
  do
  :: if
     :: sent > answered
     :: failed -> goto leaves
     fi;
     atomic { again = !fits && KEPT(LOOKS); alter(garbled, true); answered++ };
     if
     :: !again -> assert(fits); break
     :: again && answered == TRIES -> failed = true; goto leaves
     :: again && answered < TRIES
     fi
  od
}
