/** Keeps the locks of ShedLock in RushKV. */
@NullMarked
package io.github.rushkv.shedlock;

import org.jspecify.annotations.NullMarked;
