/** Starts a real node for your tests. */
@NullMarked
package io.github.rushkv.testing;

import org.jspecify.annotations.NullMarked;
