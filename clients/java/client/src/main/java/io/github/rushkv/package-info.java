/** The client of RushKV. Start with {@link io.github.rushkv.RushKV#connect()}. */
@NullMarked
package io.github.rushkv;

import org.jspecify.annotations.NullMarked;
